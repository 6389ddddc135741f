"""Callbacks that observe the training loop and add measurements to the record."""
