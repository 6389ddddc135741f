"""The checks of ``structlearn doctor``: what a machine or cluster offers, what is wrong with it, and how to fix it."""
