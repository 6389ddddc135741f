"""Records as the files of other tools: TensorBoard, Weights & Biases, or csv."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Final

from structlearn.analysis.places import expanded

if TYPE_CHECKING:
    from pathlib import Path

    from structlearn.analysis.load import Records

KINDS: Final = ("tensorboard", "wandb", "csv")


class ExportError(ValueError):
    """Error for an export that cannot be made; its message says what to do."""


def check(kind: str) -> None:
    """Raise ExportError if a kind of export is unknown, or its library is not installed."""
    if kind not in KINDS:
        raise ExportError(f"export: got {kind!r}; allowed: {', '.join(KINDS)}")


def write(records: Records, kind: str, out: Path | str) -> Path:
    """Export records to the folder `out/KIND`, and return it."""
    check(kind)
    folder = expanded(out) / kind
    folder.mkdir(parents=True, exist_ok=True)
    import_module(f"{__name__}.{kind}_files").write(records, folder)
    return folder
