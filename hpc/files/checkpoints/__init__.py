"""Checkpoints: saving, committing and loading them, and their file format."""
