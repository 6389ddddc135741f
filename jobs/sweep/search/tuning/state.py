"""The persistent state of a study. It is modified under the sweep's lock, and replaced atomically.

### Tuning

`sweep/tuning.json` has the submitted sweep files, from which jobs create the runs of winners, and a list of `cells`.
Its `climb_version` names the rule by which the study's climbs choose their trials, and is 1 where it is missing.
A cell has:
"""

import json
from dataclasses import dataclass, field
from typing import Any

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.climb import CLIMBERS
from structlearn.jobs.sweep.search.tuning.cell import Cell, Trial
from structlearn.jobs.sweep.state.stored_file import StoredFile, decode_object, encode_values
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


@dataclass
class Study:
    """The tuned cells of a sweep. Changes stay in memory until :meth:`save`.

    Attributes:
        folder: the sweep's folder, as an absolute path.
        cells: those of the last sweep file, and the finished ones of the variants that it no longer has.
        files: the sweep files of these cells.
        untuned: the ids of the runs of the variants without `tune`.
        created: the runs that waited for a job in version 0.3, which had no backlog yet.
        climb_version: the version of the climb with which the study began.
    """

    folder: SweepFolder
    cells: list[Cell] = field(default_factory=list)
    files: list[StoredFile] = field(default_factory=list)
    untuned: list[str] = field(default_factory=list)
    created: dict[str, int] = field(default_factory=dict)
    climb_version: int = field(default_factory=lambda: max(CLIMBERS))

    @classmethod
    def read(cls, folder: SweepFolder) -> "Study | None":
        """Load a sweep's study; None if it has none. Raises ConfigError if the file is damaged."""
        try:
            values = json.loads(folder.tuning_file.read_bytes(), object_hook=decode_object)
            cells = [
                Cell(**cell | {"trials": [Trial(**trial) for trial in cell["trials"]]}) for cell in values["cells"]
            ]
            files = [StoredFile(**file) for file in values["files"]]
            version = values.get("climb_version", 1)
            if version not in CLIMBERS:
                raise ConfigError(
                    f"{folder.tuning_file}: has the climb_version {version!r}, but this release knows only up to "
                    f"{max(CLIMBERS)}; use the release that has begun this study, or a later one"
                )
            return cls(SweepFolder(folder.path.absolute()), cells, files, values["untuned"], values["created"], version)
        except (FileNotFoundError, NotADirectoryError):
            return None
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise ConfigError(
                f"{folder.tuning_file}: cannot be read ({error}); submit the sweep again with this file moved away: "
                f"it is rebuilt from the runs' records"
            ) from None

    def save(self) -> None:
        """Write the file, or remove it if no cell is left. The caller must hold the sweep's lock."""
        if not self.cells:
            self.folder.tuning_file.unlink(missing_ok=True)
            return
        values: dict[str, Any] = {
            "cells": [vars(cell) | {"trials": list(map(vars, cell.trials))} for cell in self.cells],
            "files": [encode_values(file._asdict()) for file in self.files],
            "untuned": self.untuned,
            "created": self.created,
            "climb_version": self.climb_version,
        }
        write_atomically(self.folder.tuning_file, json.dumps(values, separators=(",", ":")) + "\n")

    def dependents(self, cell: Cell) -> list[Cell]:
        """Return the cells that build on a cell."""
        return [other for other in self.cells if other.builds_on(cell)]

    @property
    def undecided(self) -> list[Cell]:
        """The cells whose winner is still to be chosen."""
        return [cell for cell in self.cells if not cell.decided]

    @property
    def incomplete(self) -> list[Cell]:
        """The undecided cells, and those in which no trial has a score."""
        return [cell for cell in self.cells if not cell.is_complete]
