"""Records as the files of other tools: TensorBoard, Weights & Biases, or csv.

exports.write(load("runs/sweep"), "tensorboard", "report")  # then: tensorboard --logdir report/tensorboard
"""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING, Final, NamedTuple

from structlearn.analysis.exports import csv_files, tensorboard_files, wandb_files
from structlearn.analysis.records.discovery import expand_path

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from structlearn.analysis.load import Records


class _Exporter(NamedTuple):
    """An export format: a generator of its files, the module it needs, and a glob for the files of earlier exports."""

    files: Callable[[Records], Iterator[tuple[str, bytes]]]
    library: str
    earlier: str = ""


_EXPORTERS: Final = {
    "tensorboard": _Exporter(
        tensorboard_files.export_files, "tensorboard.compat.proto.event_pb2", tensorboard_files.FILE_PATTERN
    ),
    "wandb": _Exporter(wandb_files.export_files, "wandb", wandb_files.FILE_PATTERN),
    "csv": _Exporter(csv_files.export_files, "pandas"),
}
KINDS: Final = tuple(_EXPORTERS)


class ExportError(ValueError):
    """An export cannot be made. The message says what to do."""


def check_export_kind(kind: str) -> None:
    """Raise ExportError if a kind of export is unknown, or its library is not installed."""
    if kind not in KINDS:
        raise ExportError(f"export: got {kind!r}; allowed: {', '.join(KINDS)}")
    try:
        import_module(_EXPORTERS[kind].library)
    except ImportError as error:
        raise ExportError(f"export: {kind} cannot be imported ({error}); pip install 'structlearn[{kind}]'") from None


def write(records: Records, kind: str, out: Path | str) -> Path:
    """Export records to the folder `out/KIND`, and return it. An earlier export there is replaced; other files stay.

    Raises:
        ExportError: If the kind is not one of KINDS, its library is not installed, or the folder cannot be written.
    """
    check_export_kind(kind)
    folder, (files, _, earlier) = expand_path(out) / kind, _EXPORTERS[kind]
    try:
        stale = set(folder.glob(earlier) if earlier else ())
        for name, content in files(records):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(content)
            stale.discard(folder / name)
        for file in stale:
            file.unlink()
            with suppress(OSError):  # it holds other files
                file.parent.rmdir()
    except OSError as error:
        reason = error.strerror or error
        raise ExportError(
            f"export: {folder} cannot be written ({reason}); make room, or choose another folder"
        ) from None
    return folder
