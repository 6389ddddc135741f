"""Interfaces between the algorithms and the loop that trains with them."""
