"""Find the last meaningful line in the log of a run or a job, for error messages."""

import re
from pathlib import Path
from typing import Final

_TAIL_BYTES: Final = 8192


def read_last_line(output: Path, start: int) -> str:
    """Return the last meaningful line of a file after byte offset `start`. See :func:`last_line`."""
    try:
        with output.open("rb") as file:
            file.seek(max(start, output.stat().st_size - _TAIL_BYTES))
            return last_line(file.read().decode(errors="replace"))
    except OSError:
        return ""


def last_line(output: str) -> str:
    """Return the last meaningful line of some output, preferring a rank's own lines to those of SLURM."""
    lines = [line.strip() for line in output.splitlines() if line.strip() and not line.lstrip().startswith("{")]
    from_ranks = [line for line in lines if not re.match(r"(srun|slurmstepd)(-\S+)?:", line)]
    return (from_ranks or [line for line in lines if "error" in line] or lines or [""])[-1]
