"""The axis of a run, against which figures and loggers draw its curves. `Records.sources` has it as `axis`."""

from typing import TYPE_CHECKING, Literal

import numpy as np

from structlearn.analysis.records.record_schema import AXIS

if TYPE_CHECKING:
    from structlearn.analysis.records.reader import RunRecord

Axis = Literal["tokens", "steps", "epochs"]


def run_axis(run: "RunRecord") -> Axis:
    """Return the unit in which a run's length was given, but `steps` if its record does not count the tokens.

    A script has `epochs`, because its keys mean nothing to us. What it has logged by step has only its steps.
    """
    if run.logged is not None or "command" in run.config:
        return "epochs"
    axis = run.attributes[AXIS]
    if axis == "tokens" and "tokens" not in run.series and np.isfinite(run.groups["epochs"]["tokens"]).all():
        return "tokens"
    return "epochs" if axis == "epochs" else "steps"
