"""Event files of TensorBoard: a folder for each run, with its curves and hyperparameters.

They are written with the classes behind `torch.utils.tensorboard`, which need no torch. `tensorboard.summary.Writer`
cannot write hyperparameters or mark a restart.
"""

import re
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from structlearn.analysis.exports.history import HistoryPoint, LengthAxis, RunHistory, iter_histories
from structlearn.analysis.load import Records

FILE_PATTERN: Final = "**/events.out.tfevents.*.structlearn"
_KEEP_EMPTY_S: Final = 3600.0
"""Seconds for which a replaced file stays, empty. An open TensorBoard waits forever if its file is deleted."""


class EventFile:
    """A run's event file in `folder`, which replaces those that this class has written there before.

    TensorBoard names a run by its folders, so the file of a `variant` is in a subfolder of that name.
    """

    def __init__(
        self, folder: Path, name: str, settings: Mapping[str, object], start: float, variant: str = ""
    ) -> None:
        from tensorboard.plugins.hparams.summary_v2 import hparams_pb
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        for file in list(folder.glob(FILE_PATTERN)):
            _wait_past_second_of(file)
            if file.stat().st_size:
                file.write_bytes(b"")
            elif time.time() - file.stat().st_mtime > _KEEP_EMPTY_S:
                file.unlink()
        self._writer = EventFileWriter(
            str(folder / folder_name(variant)), max_queue_size=1000, filename_suffix=".structlearn"
        )
        # A TensorBoard that has read an earlier file drops its points at this event.
        self._add_event(wall_time=start, step=0, session_log={"status": "START"})
        given = {key: value for key, value in settings.items() if value is not None}
        self._add_event(wall_time=start, summary=hparams_pb(given, trial_id=name, start_time_secs=start))

    def add_points(self, points: Iterable[HistoryPoint], start: float, axis: LengthAxis | None = None) -> None:
        """Write points of a run that would have begun at the time `start`, had it never been interrupted."""
        for point in points:
            self._add_scalars(point.values, axis.position(point) if axis else point.at, start + point.seconds)
        self._writer.flush()

    def finish(self, run: RunHistory | None) -> None:
        """Write the run's results, if it is given, and close the file."""
        if run is not None:
            self._add_scalars(run.results, 0, time.time())
        self._writer.flush()  # raises the errors of the writer's thread
        self._writer.close()

    def _add_scalars(self, values: Mapping[str, float], step: int, wall_time: float) -> None:
        summary = {"value": [{"tag": tag, "simple_value": value} for tag, value in values.items()]}
        self._add_event(wall_time=wall_time, step=step, summary=summary)

    def _add_event(self, **fields: Any) -> None:
        from tensorboard.compat.proto.event_pb2 import Event

        self._writer.add_event(Event(**fields))


def _wait_past_second_of(file: Path) -> None:
    """Wait for the next second if the file's name has the present one.

    An open TensorBoard only moves on to a name that sorts later. Within a second, host and counter decide that order.
    """
    second, fraction = divmod(time.time(), 1)
    if file.name.startswith(f"events.out.tfevents.{int(second)}."):
        time.sleep(1 - fraction)


def export_files(records: Records) -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of each run's file. Records hold no date, so all runs end at the present time."""
    now = time.time()
    for run in iter_histories(records):
        with tempfile.TemporaryDirectory() as scratch:  # the library puts the host into a file's name
            events = EventFile(Path(scratch), run.name, run.settings | {"state": run.state}, now - run.seconds)
            events.add_points(run.points, now - run.seconds, run.length_axis)
            events.finish(run)
            folder = "/".join("__" if part in {"", ".."} else part for part in run.name.split("/"))
            if run.variant:
                folder = f"{folder_name(run.variant)}/{folder}"
            yield f"{folder}/events.out.tfevents.{int(now)}.structlearn", next(Path(scratch).iterdir()).read_bytes()


def folder_name(name: str) -> str:
    """Return a name without what a file system would take for a path or refuse."""
    return re.sub(r'[/\\:*?"<>|]|^\.', "_", name)
