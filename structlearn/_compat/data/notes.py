"""The warning of a run with ``data.legacy_reader``."""


def legacy_reading_note(fault: str) -> str:
    """Return the note for a run that keeps an earlier version's wrong reading of its data."""
    return (
        f"data: {fault}. The run keeps the reading that it began with (data.legacy_reader), so its scores are not to "
        f"be trusted; start again in a new run_dir"
    )
