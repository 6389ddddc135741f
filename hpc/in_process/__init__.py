"""A run in the caller's own process, for ``structlearn.train`` with objects."""
