"""Resuming from checkpoints, continuing after ranks are lost, and aborting a run that cannot continue."""
