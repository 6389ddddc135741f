"""Summary at the end of a run, as a JSON object."""

import math
import time
from typing import Any, Final

from structlearn.hpc.config.rung import RUNG
from structlearn.hpc.methods.objective import Objective
from structlearn.hpc.parts import Parts
from structlearn.hpc.reporting.closing import closing_table as closing_table  # noqa: PLC0414 - offered here, too
from structlearn.hpc.reporting.outcome import failure
from structlearn.hpc.runstate import RunState

TOP: Final = ("valid_top5_accuracy", "test_top5_accuracy")

_SOME: Final = 20
"""Number of classes up to which top-5 accuracy is uninformative: five random guesses are often right."""


def tells_top(objective: Objective) -> bool:
    """Return whether the top-5 accuracy is informative for a run, and is therefore shown."""
    return objective.has_top and objective.outputs > _SOME


def summarise(parts: Parts, state: RunState, how: str) -> dict[str, Any]:
    """Return the JSON object of ``--json``; rank 0 also writes it to the run's status."""
    place, answer, sparse = state.place, state.record.answer(), state.record.sparsity
    rows, single = state.record["exchange"].columns, state.record["ranks"].columns["test_accuracy"]
    own_loss = parts.config.loss is not None
    failed = failure(parts.data, answer, place.ended_by, own_loss=own_loss) if how == "done" else ""
    summary = {
        "run_dir": parts.config.run_dir,
        "state": how,
        "ended_by": place.ended_by or (RUNG if parts.at_rung(place.epoch) else "signal"),
        **({"failed": failed} if failed else {}),
        "epochs": place.epoch,
        **({"phase": phase} if (phase := state.record.structure.phase) else {}),
        "steps": place.step,
        "parameters": answer.get("parameters", sum(parameter.numel() for parameter in parts.model.parameters())),
        **({"weights": sum(sparse.weights.values()), "weights_kept": sparse.kept} if len(sparse) else {}),
        **{key: _number(answer.get(key)) for key in ("test_accuracy", "test_loss", "valid_accuracy")},
        **{key: _number(answer.get(key)) for key in TOP if tells_top(parts.objective)},
        **({"answer_epoch": epoch} if (epoch := answer.get("epoch", 0)) < place.epoch else {}),
        **({"rank_accuracies": [_number(accuracy) for accuracy in single]} if single else {}),
        "seconds": round(place.seconds, 3),
        "world_size": len(rows["rank"]),
        "exchange": {key: sum(rows[key]) for key in ("sent", "received", "skipped", "mass")},
    }
    if parts.comm.rank == 0:
        elsewhere = {"state", "run_dir", "epochs", "steps"}
        about = {key: value for key, value in summary.items() if key not in elsewhere}
        parts.heartbeat.status(how, heartbeat=time.time(), epoch=place.epoch, step=place.step, **about)
    return summary


def _number(value: float | None) -> float | None:
    """Return None in place of nan and infinity, which JSON does not have."""
    return value if value is not None and math.isfinite(value) else None
