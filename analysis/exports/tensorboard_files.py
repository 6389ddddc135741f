"""Event files of TensorBoard: a folder for each run, with its curves and hyperparameters."""

from __future__ import annotations

import io
import time
from typing import TYPE_CHECKING, Any, Final

from structlearn.analysis.exports.history import iter_histories

if TYPE_CHECKING:
    from collections.abc import Iterator

    from structlearn.analysis.exports.history import RunHistory
    from structlearn.analysis.load import Records

FILE_PATTERN: Final = "**/events.out.tfevents.*.structlearn"


def export_files(records: Records) -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of each run's file. Records hold no date, so all runs end at the present time."""
    from tensorboard.summary.writer.record_writer import RecordWriter

    now = time.time()
    for run in iter_histories(records):
        writer = RecordWriter(content := io.BytesIO())
        for event in _iter_events(run, now - run.seconds):
            writer.write(event.SerializeToString())
        folder = "/".join("__" if part in {"", ".."} else part for part in run.name.split("/"))
        yield f"{folder}/events.out.tfevents.{int(now)}.structlearn", content.getvalue()


def _iter_events(run: RunHistory, start: float) -> Iterator[Any]:
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.plugins.hparams.summary_v2 import hparams_pb

    def scalar_event(values: dict[str, float], step: int, seconds: float) -> Any:
        summary = {"value": [{"tag": tag, "simple_value": value} for tag, value in values.items()]}
        return Event(wall_time=start + seconds, step=step, summary=summary)

    settings = {key: value for key, value in run.settings.items() if value is not None} | {"state": run.state}
    yield Event(wall_time=start, file_version="brain.Event:2")
    yield Event(wall_time=start, summary=hparams_pb(settings, trial_id=run.name, start_time_secs=start))
    yield from (scalar_event(point.values, point.at, point.seconds) for point in run.points)
    yield scalar_event(run.results, 0, run.seconds)
