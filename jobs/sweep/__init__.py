"""Sweeps: reading their files, their state on disk, and the plan with its searches."""
