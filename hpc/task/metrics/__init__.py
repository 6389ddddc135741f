"""Metrics beside loss and accuracy: built from ``metrics``, fed in each evaluation, and reduced over the ranks."""
