"""The copy of the code for a Python whose ``PYTHONPATH`` was replaced, as by a container or a shell script.

Such a Python has not found `startup/sitecustomize.py`. So ``import structlearn`` installs the overlay instead.

It stops there if it has already loaded an edited file. A Python that never imports structlearn reads the disk.
"""

import os
import sys
from pathlib import Path

from structlearn.arguments.code_versions import list_files
from structlearn.hpc.code_copy.checksums import code_checksum, file_checksum
from structlearn.hpc.code_copy.overlay import install_overlay
from structlearn.hpc.code_copy.overlay.files import read_original
from structlearn.hpc.code_copy.overlay.programs import KEEP_PYTHONPATH, STARTUP_FOLDER


def use_submitted_code() -> None:
    """Read the copies from now on, unless this Python already does. Exit if it has already loaded an edited file."""
    if any(hasattr(finder, "copy_of") for finder in sys.meta_path):
        return
    try:
        overlay = install_overlay()
    except OSError as error:
        sys.exit(f"the submitted code cannot be read ({error}); let this Python see the sweep's folder")
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [STARTUP_FOLDER, os.environ.get("PYTHONPATH")]))

    edited = []
    for module in list(sys.modules.values()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if not isinstance(file, str):
            continue
        copy = overlay.copy_of(file)
        if copy and file_checksum(Path(file)) != code_checksum(file, read_original(copy)):
            edited.append(os.path.relpath(file, overlay.project.root))
        else:
            overlay.note_loaded(file)
    if edited:
        sys.exit(
            f"the code of {list_files(edited)} has changed since submit, and this Python has read it from the disk; "
            f"{KEEP_PYTHONPATH}, or call retry --failed to train the present code"
        )
