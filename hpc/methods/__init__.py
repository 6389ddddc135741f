"""The model, optimizer and methods of a run, built from its configuration and coordinated across ranks."""
