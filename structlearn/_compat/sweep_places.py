"""Where a sweep was when versions up to 0.3 submitted it. Their log does not say, but their jobs' files do."""

import json
import re
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any


def find_submitted_sweep_dir(logs: Path, submissions: Sequence[Any]) -> str:
    """Return the sweep's folder as the last of these submissions that has a job named it; empty if that is unknown."""
    for submission in reversed(submissions):
        for job in submission.jobs:
            try:
                return _read_sweep_dir(logs, submission.cluster, job)
            except OSError, ValueError, LookupError, TypeError:
                return ""
    return ""


def _read_sweep_dir(logs: Path, cluster: str, job: str) -> str:
    if cluster == "local":
        runs = json.loads((logs / f"{job.rpartition('_')[0]}.json").read_bytes())["jobs"]
        return str(Path(runs[0][0]).parent)
    number, _, site = job.partition("@")
    array = number.partition("_")[0]
    folder = logs / f"{array}@{site}" if site else logs
    script = (folder / f"{array}_submission.sh").read_text(encoding="utf-8")
    (output,) = shlex.split(re.findall(r"^#SBATCH --output=(.*)$", script, re.MULTILINE)[-1])
    sweep_dir, separator, _ = output.replace("%%", "%").rpartition("/sweep/logs/")
    return sweep_dir if separator else ""
