"""Records as the files of other tools: TensorBoard, Weights & Biases, or csv.

## Exports

`structlearn report runs --out report --export KIND` writes `report/KIND`, as does `structlearn.analysis.exports.write`.
It replaces an earlier export, leaves other files alone, and needs neither torch nor a network.

| kind and extra to install | files | open with |
|---|---|---|
| `csv` (no extra) | `FRAME.csv` for each frame of `load`, with all digits | anything |
| `tensorboard` | an event file per run, in float32 | `tensorboard --logdir report/tensorboard` |
| `wandb` | an offline run per run, in a project named after the sweep | `wandb sync report/wandb/offline-run-*` |

Both trackers get the configuration as hyperparameters with dotted keys, and these values. `loggers` writes the same
names during a run.

| name | against | from |
|---|---|---|
| `epochs/COLUMN`, `profile/PHASE`, `width/LAYER` | epochs | `/epochs`, `/profile`, `/structure` |
| `steps/COLUMN`, `consensus/error`, `noise/COLUMN`, `smoothness/COLUMN` | steps | the groups of these names |
| `posterior/HEAD`, `alrao/heads_lost`, `alrao/units_lost` | steps | `/alrao` |
| `result/COLUMN` | one value | the numbers in `records.runs` |

- If a run's length was given in `tokens` or `steps`, all its curves are drawn against these instead.
- A run's variant is its hyperparameter `variant`, a part of its name, and by default its group in W&B.
- Compare runs by `result/`: the end of a curve need not be the selected model.
- The trackers' files have no host, user, device, error text or `run_dir`. A path outside the working directory keeps
  only its last part, numbered if two would look alike. The csv files have everything.
- In csv, text that looks like a formula gets a leading apostrophe.
- Records have no date, so curves appear to end at the time of the export. W&B's start time and runtime are also those
  of the export; plot against `epochs/seconds`.
- NaN is left out. Where the step count drops (`/resized`), a curve continues from its last step.
- A run keeps its W&B id while its name and `run_id` stay the same, and `wandb sync` sends a new export again.
- The W&B export calls `wandb.init` for each run, offline and without error reporting, so it is far slower than the
  others. `wandb sync` has been tested only against a stand-in server.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Final, NamedTuple

from structlearn.analysis.exports import csv_files, tensorboard_files, wandb_files
from structlearn.analysis.load import Records
from structlearn.arguments.user_paths import expand_user_path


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
    folder, (files, _, earlier) = expand_user_path(out) / kind, _EXPORTERS[kind]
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
