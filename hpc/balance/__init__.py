"""Ranks of unequal speed under ``sync``: measuring them, naming the slow ones, and giving these fewer batches."""
