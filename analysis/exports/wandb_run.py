"""Write a run's history with the `wandb` library, for exports and for loggers.

The library keeps global state, starts a service and reads the environment, so it is only used in processes of our own.
"""

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from structlearn.analysis.exports.history import HistoryPoint, LengthAxis, RunHistory
from structlearn.analysis.records.record_schema import STATES

ENVIRONMENT: Final = {
    "WANDB_ERROR_REPORTING": "false",
    "WANDB_SILENT": "true",
    "WANDB_CONSOLE": "off",
    # These would describe the process that copies the record, not the one that trains.
    "WANDB_DISABLE_CODE": "true",
    "WANDB_DISABLE_GIT": "true",
    "WANDB_X_DISABLE_MACHINE_INFO": "true",
    "WANDB_X_DISABLE_META": "true",
    "WANDB_X_DISABLE_STATS": "true",
    "WANDB_X_SAVE_REQUIREMENTS": "false",
}
"""Variables to set before `wandb` is imported."""


def project_name(text: str) -> str:
    """Return a folder's name as the name of a project."""
    return re.sub(r"[^\w.-]", "_", text, flags=re.ASCII)[:128] or "structlearn"


class WandbRun:
    """A run of Weights & Biases whose files are in `root/wandb`. `options` are those of `wandb.init`."""

    def __init__(self, root: Path, tags: Iterable[str] = (), **options: Any) -> None:
        import wandb

        self._run = wandb.init(dir=str(root), reinit="create_new", **options)
        self._tags = [tag for tag in dict.fromkeys((*(self._run.tags or ()), *tags)) if tag not in STATES]
        self._defined: set[str] = set()
        if tuple(self._tags) != tuple(self._run.tags or ()):
            self._run.tags = self._tags

    @property
    def url(self) -> str:
        """The address of the run's page; empty if it is offline."""
        return str(self._run.url or "")

    def last_positions(self) -> dict[str, int]:
        """Return the last epoch and step that the run has, also from before it was resumed."""
        return {axis: int(self._run.summary.get(axis, -1)) for axis in ("epoch", "step")}

    def set_config(self, settings: Mapping[str, object]) -> None:
        """Set the hyperparameters; those of a resumed run may have changed."""
        self._run.config.update(dict(settings), allow_val_change=True)

    def add_points(self, points: Iterable[HistoryPoint], start: float, axis: LengthAxis | None = None) -> None:
        """Write points of a run that would have begun at the time `start`, had it never been interrupted."""
        for point in points:
            place = {point.axis: point.at} | ({axis.name: axis.position(point)} if axis else {})
            for name in place:
                self._define_metric(name, hidden=True)
            for tag in point.values:
                self._define_metric(tag, step_metric=axis.name if axis else point.axis)
            self._run.log({"_timestamp": start + point.seconds, **place, **point.values})

    def finish(self, run: RunHistory | None) -> None:
        """Write the run's results and state, and end it; as failed, if it is not given."""
        if run is not None:
            self._run.summary.update(run.results)
            self._run.tags = [*self._tags, run.state]
        self._run.finish(exit_code=int(run is None or run.state == "failed"))

    def _define_metric(self, name: str, **options: Any) -> None:
        if name not in self._defined:
            self._defined.add(name)
            self._run.define_metric(name.replace("*", "_"), **options)  # a star would be a pattern
