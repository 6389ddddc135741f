"""The remedy for a project whose package lies in ``src/``, and is not installed."""

import os
from pathlib import Path


def src_layout_advice(module: str) -> str:
    """Return the remedy if a module that Python cannot find lies in the folder ``src``; otherwise an empty text."""
    path = Path("src", module.partition(".")[0])
    if not (os.path.isdir(path) or os.path.isfile(f"{path}.py")):  # noqa: PTH112, PTH113 - a name may be too long
        return ""
    is_installable = Path("pyproject.toml").is_file() or Path("setup.py").is_file()
    install = "install your project with `pip install -e .`, or " if is_installable else ""
    return f'it is in src/, so {install}run `export PYTHONPATH="$PWD/src:$PYTHONPATH"`'
