"""Names of the files that configure a run and hold its weights. ``folder.py`` describes the whole folder."""

from typing import Final

CONFIG: Final = "config.yaml"
CHECKPOINTS: Final = "checkpoints"
MANIFEST: Final = "manifest.json"
"""File that is written last: a checkpoint that has it is complete."""
