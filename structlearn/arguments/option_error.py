"""The error for an option that a method refuses. It needs no torch."""


class OptionError(ValueError):
    """An option of a method does not suit the task or the model. A configuration prints its dotted key."""

    def __init__(self, option: str, reason: str) -> None:
        super().__init__(option, reason)
        self.option, self.reason = option, reason

    def __str__(self) -> str:
        return f"{self.option}: {self.reason}"
