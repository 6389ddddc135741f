"""Names of the files that configure a run and hold its weights. ``run_folder.py`` describes the whole folder."""

from typing import Final

CONFIG_FILE: Final = "config.yaml"
CHECKPOINTS_DIR: Final = "checkpoints"
MANIFEST_FILE: Final = "manifest.json"
"""File that is written last: a checkpoint that has it is complete."""
