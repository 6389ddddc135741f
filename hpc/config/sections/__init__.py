"""The sections of a run's configuration: one frozen dataclass for each choice, one docstring for each key."""
