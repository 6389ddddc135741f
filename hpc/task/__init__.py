"""The task of a run: its loss, its metrics, and evaluation."""
