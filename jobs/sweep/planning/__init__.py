"""The plan of a sweep: revising it for a submitted file, and following it in jobs."""
