"""The direction that versions up to 0.2.0 took from the name of a custom metric."""


def was_minimized(name: str) -> bool:
    """Return whether a run could begin with this monitor and no mode, and then minimized it."""
    return name.lower().endswith(("loss", "error"))
