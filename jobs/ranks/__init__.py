"""Launch, monitor and restart the processes of a run."""
