"""Make Python read the copy of a file whenever it imports, runs or opens the original, and note what it does.

Paths stay as they are: `__file__`, `sys.path`, `sys.argv` and the working directory all name the user's project. So
code finds its data, and writes its outputs, where it always does. Rejected: running in a copied tree with links to the
data, as submitit's `RsyncSnapshot` suggests. New outputs land in that tree, and absolute paths lead out of it.

`project.py` decides which version of a file a run gets, `patches.py` serves it, and `observer.py` watches the rest.
A script may have any Python from 3.8 on, without structlearn. So this package uses only the standard library, and
imports its own modules by relative names.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import os
import sys

from .patches import Overlay
from .programs import OVERLAY_VARIABLE, STARTUP_FOLDER
from .project import SubmittedProject

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence


def overlay_variables(
    environ: Mapping[str, str], snapshot_file: str, journal_file: str, only: Sequence[str] | None = None
) -> dict[str, str]:
    """Return the environment variables with which every Python below a process installs an overlay.

    The arguments after the first are those of :class:`SubmittedProject`.
    """
    return {
        OVERLAY_VARIABLE: json.dumps([snapshot_file, journal_file, only]),
        "PYTHONPATH": os.pathsep.join(filter(None, [STARTUP_FOLDER, environ.get("PYTHONPATH")])),
    }


def install_overlay() -> Overlay:
    """Install the overlay of :func:`overlay_variables` for the rest of this process."""
    overlay = Overlay(SubmittedProject(*json.loads(os.environ[OVERLAY_VARIABLE])))
    overlay.install()
    atexit.register(overlay.observer.note_exit)
    overlay.observer.note_redirected_output()
    return overlay


def install_from_environment() -> None:
    """Install it, if there is one, in a Python that has yet to read its script."""
    if OVERLAY_VARIABLE in os.environ:
        install_overlay().redirect_script(sys.argv[0])


@contextlib.contextmanager
def overlaid(snapshot_file: str, journal_file: str = "", only: Sequence[str] | None = None) -> Iterator[Overlay]:
    """Use a snapshot's copies in this process, and in those that it starts."""
    overlay = Overlay(SubmittedProject(snapshot_file, journal_file, only))
    variables = overlay_variables(os.environ, snapshot_file, journal_file, only)
    before = {name: os.environ[name] for name in variables if name in os.environ}
    overlay.install()
    os.environ.update(variables)
    try:
        yield overlay
    finally:
        overlay.uninstall()
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(before)


def effective_path(file: str | os.PathLike[str]) -> str:
    """Return the file that this process gets when it opens a path. That counts as no read."""
    copies = (finder.copy_of(file) for finder in reversed(sys.meta_path) if hasattr(finder, "copy_of"))
    return next(filter(None, copies), os.fspath(file))
