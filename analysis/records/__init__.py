"""Read the record files of runs: find them, validate them, and summarize each run. Starts from files alone."""
