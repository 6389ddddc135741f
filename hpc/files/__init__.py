"""Files that a run writes and reads: its record, checkpoints, heartbeats, lock and done marker."""
