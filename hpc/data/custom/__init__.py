"""Custom data: the arrays or map-style datasets that a user's function returns."""
