"""``structlearn export``: write the final model of a run to one file."""

from pathlib import Path
from typing import Final, Literal

from structlearn.hpc.errors import ConfigError
from structlearn.jobs.commands.trained_run import check_run_and_packages, format_inference_time

ExportFormat = Literal["pt2", "onnx", "safetensors"]
REQUIRED_PACKAGES: Final[dict[ExportFormat, tuple[str, ...]]] = {
    "pt2": (),
    "onnx": ("onnx", "onnxscript"),
    "safetensors": ("safetensors",),
}
"""Packages that each format needs besides torch."""


def export_command(run_dir: Path, kind: ExportFormat | None, out: Path, size: str | None = None) -> str:
    """Export the model, and return a description of the file. Checks that do not need torch run before it is imported.

    Args:
        run_dir: the folder of a finished run.
        kind: the file format; None infers it from the extension of `out`.
        out: the file to write.
        size: one of the run's `pruning.sizes`; None: the last.

    Raises:
        ConfigError: `run_dir` is not a folder, `out` is one, or the format cannot be inferred.
        RunError: a package is missing, or the export fails.
    """
    kind = kind or _format_from_suffix(out)
    check_run_and_packages(run_dir, f"export --format {kind}", "export", *REQUIRED_PACKAGES[kind])
    if out.is_dir():
        raise ConfigError(f"--out: {out} is a folder; give the name of a file in it, such as {out / f'network.{kind}'}")
    from structlearn.hpc.trained.export_model import load_exportable, write_export
    from structlearn.hpc.trained.latency import record_latency

    model = load_exportable(run_dir, size)
    done = write_export(model, kind, out)
    lines = [f"structlearn: {text}" for text in done.notes]
    lines.append(f"export: {out} ({kind}, {done.parameters:,} parameters, {done.bytes:,} bytes)")
    if timed := record_latency(run_dir, lambda: model, again=False, store=not model.is_earlier_size):
        lines.append(format_inference_time(timed))
    return "\n".join(lines)


def _format_from_suffix(out: Path) -> ExportFormat:
    """Return the export format for a file's extension."""
    for kind in REQUIRED_PACKAGES:
        if out.suffix.lower() == f".{kind}":
            return kind
    endings = ", ".join(f".{kind}" for kind in REQUIRED_PACKAGES)
    raise ConfigError(f"--out: got {out}; give a file that ends in one of {endings}, or its --format")
