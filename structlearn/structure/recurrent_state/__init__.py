"""Pruning of recurrent layers whose state is an argument, as in ``output, hidden = model(tokens, hidden)``."""
