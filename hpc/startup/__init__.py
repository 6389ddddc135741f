"""The start of a rank's process, for training and for ``structlearn landscape``."""
