"""A sweep's ``submissions.jsonl``. Up to version 0.3, only the jobs' files said where the sweep was."""

import json
import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any


def upgrade_submissions(lines: Sequence[dict[str, Any]], logs: Path, present_dir: str) -> list[dict[str, Any]]:
    """Return the log's objects, each with a `sweep_dir`.

    Args:
        lines: the objects, oldest first.
        logs: the folder with the jobs' files.
        present_dir: the sweep's absolute folder, which counts if these files do not tell.
    """
    unplaced = [line for line in lines if not line.get("sweep_dir")]
    sweep_dir = _find_sweep_dir(logs, unplaced) or present_dir
    return [line if line.get("sweep_dir") else line | {"sweep_dir": sweep_dir} for line in lines]


def _find_sweep_dir(logs: Path, lines: Sequence[Mapping[str, Any]]) -> str:
    """Return the sweep's folder as the last of these submissions that has a job named it; empty if that is unknown."""
    try:
        for line in reversed(lines):
            for job in line.get("jobs", ()):
                return _read_sweep_dir(logs, line["cluster"], job)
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
