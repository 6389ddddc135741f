"""The versions of a sweep's packages, without the commits and build hosts that version strings may hold."""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from structlearn.jobs.sweep.state.sweep_folder import Submission

_LOCAL_PART: Final = re.compile(r"\+(?!(cpu|xpu|cu\d+|rocm[\d.]+)$).*|[,\n].*", re.DOTALL)
RECORDED_PACKAGES: Final = ("structlearn", "torch", "numpy", "h5py", "mpi4py")


def public_version(version: object) -> str:
    """Return a version without its local part, unless that names a build of torch, and without Open MPI's builder."""
    return _LOCAL_PART.sub("", str(version))


def list_packages(submissions: Sequence[Submission], recorded: Sequence[Mapping[str, Any]]) -> dict[str, list[str]]:
    """Return each package's versions, newest first. The records' own count, because ranks may have a container."""
    submitted: dict[str, dict[str, None]] = {}
    for submission in reversed(submissions):
        for name, version in submission.origin.get("packages", {}).items():
            submitted.setdefault(re.sub(r"[-_.]+", "-", name).lower(), {})[public_version(version)] = None
    packages = {name: list(versions) for name, versions in submitted.items()}
    for name in RECORDED_PACKAGES:
        used = {versions[name] for versions in recorded if re.match(r"\d", str(versions.get(name)))}
        if used:
            known = [version for version in packages.get(name, ()) if version in used]
            packages[name] = [*known, *sorted(used.difference(known))]
    return dict(sorted(packages.items()))


def format_requirements(packages: Mapping[str, Sequence[str]]) -> str:
    """Return a file for pip. A build such as +cpu is only a comment, because PyPI does not have it."""
    lines = []
    for name, versions in packages.items():
        pinned = versions[0].partition("+")[0]
        comment = "" if list(versions) == [pinned] else f"  # used: {', '.join(versions)}"
        lines.append(f"{name}=={pinned}{comment}\n")
    return "".join(lines)
