"""Callbacks: their interface, the user's, and the built-in ones that add measurements to the record."""
