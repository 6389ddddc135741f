"""Checks, defaults and spellings of the methods' arguments. Nothing here imports torch."""
