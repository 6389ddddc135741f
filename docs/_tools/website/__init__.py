"""Builds the site of the manual: ``make docs``."""
