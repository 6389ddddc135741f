"""``structlearn export``: write the final model of a run to one file, or to a folder for transformers."""

import sys
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, Literal

from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.commands.trained_run import (
    check_run_and_packages,
    format_inference_time,
    format_table,
    scores_by_split,
)

ExportFormat = Literal["pt2", "onnx", "safetensors", "transformers"]
REQUIRED_PACKAGES: Final[dict[ExportFormat, tuple[str, ...]]] = {
    "pt2": (),
    "onnx": ("onnx", "onnxscript"),
    "safetensors": ("safetensors",),
}
"""Packages that each format of a single file needs besides torch."""
LOSS_RISE: Final = 0.01
"""Relative rise of the loss from which a quantized file gets a warning."""


def export_command(
    run_dir: Path, kind: ExportFormat | None, out: Path, size: str | None = None, *, int8: bool = False
) -> str:
    """Export the model, and return a description of the file. Checks that do not need torch run before it is imported.

    Args:
        run_dir: the folder of a finished run.
        kind: the file format; None infers it from the extension of `out`.
        out: the file or folder to write.
        size: one of the run's `pruning.sizes`; None: the last.
        int8: quantize the file, and describe it beside the float one.

    Raises:
        ConfigError: `run_dir` is not a folder, `out` does not suit the format, or the format cannot be inferred.
        RunError: a package is missing, or the export fails.
    """
    kind = kind or _format_from_suffix(out)
    if int8 and kind != "onnx":
        raise ConfigError(f"--int8: got the format {kind}, but only ONNX files are quantized; give --out FILE.onnx")
    if kind == "transformers":
        return _export_transformers(run_dir, out, size)
    if int8 and sys.version_info >= (3, 15) and find_spec("onnxruntime") is None:
        raise RunError(
            "export --int8 needs onnxruntime, which the extra `export` installs only on Python 3.14, because it has "
            "no build for later versions; export in an environment of Python 3.14"
        )
    packages = (*REQUIRED_PACKAGES[kind], *["onnxruntime"] * int8)
    check_run_and_packages(run_dir, f"export --format {kind}{' --int8' * int8}", "export", *packages)
    if out.is_dir():
        raise ConfigError(f"--out: {out} is a folder; give the name of a file in it, such as {out / f'network.{kind}'}")
    if int8:
        return _export_int8(run_dir, out, size)
    from structlearn.hpc.trained.export_model import load_exportable, write_export
    from structlearn.hpc.trained.latency import record_latency

    model = load_exportable(run_dir, size, only_weights=kind == "safetensors")
    done = write_export(model, kind, out)
    lines = [f"structlearn: {text}" for text in done.notes]
    lines.append(f"export: {out} ({kind}, {done.parameters:,} parameters, {done.bytes:,} bytes)")
    if done.inputs:
        lines.append(f"inputs: {done.inputs}")
    is_final = not model.is_earlier_size
    if kind == "safetensors" and model.takes_long_sequences:  # timing would take far longer than the export
        lines.append("inference time: not measured for sequences this long; structlearn evaluate measures it")
    elif timed := record_latency(run_dir, lambda: (model.tensor_module(), model.example), again=False, store=is_final):
        lines.append(format_inference_time(timed))
    return "\n".join(lines)


def _export_transformers(run_dir: Path, out: Path, size: str | None) -> str:
    command = "export --format transformers"
    check_run_and_packages(run_dir, command, "export", "safetensors")
    if find_spec("transformers") is None:
        raise RunError(f"{command} checks its folder with transformers, not installed here; pip install transformers")
    from structlearn.hpc.trained.export_model import export_folder

    done = export_folder(run_dir, out, size)
    lines = [f"structlearn: {text}" for text in done.notes]
    lines.append(f"export: {out} (transformers, {done.parameters:,} parameters, {done.bytes:,} bytes)")
    return "\n".join(lines)


def _export_int8(run_dir: Path, out: Path, size: str | None) -> str:
    from structlearn.hpc.config.sections.metrics import RESERVED_NAMES
    from structlearn.hpc.trained.int8_export import export_int8

    done, samples, device, files = export_int8(run_dir, out, size)
    before, after = files["float"], files["int8"]
    compared, of_int8 = list[tuple[str, str, Any, Any]](), scores_by_split(after)
    for split, scores in scores_by_split(before).items():
        forms = {"accuracy": ".2%", "loss": ".4g"} | {key: ".4g" for key in scores if key not in RESERVED_NAMES}
        compared += [(f"{split} {key}", form, scores.get(key), of_int8[split].get(key)) for key, form in forms.items()]
    costs = {"bytes": ("bytes", ","), "ms": ("ms for one sample", "g"), "batch_ms": (f"ms for {after['batch']}", "g")}
    compared += [(name, form, before.get(key), after.get(key)) for key, (name, form) in costs.items()]
    rows = [
        [name, format(old, form), "not finite" if new is None else format(new, form)]
        for name, form, old, new in compared
        if old is not None
    ]
    return "\n".join(
        [
            *(f"structlearn: {text}" for text in done.notes),
            f"export: {out} (onnx, int8, {done.parameters:,} parameters, {done.bytes:,} bytes)",
            f"inputs: {done.inputs}",
            f"calibrated on {samples:,} training samples; CPU time in ONNX Runtime ({device})\n",
            format_table([["", "float", "int8"], *rows], left=1),
            *(f"warning: {text}" for text in int8_warnings(before, after)),
        ]
    )


def int8_warnings(before: Mapping[str, Any], after: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence for each respect in which the quantized file is worse than the float one."""
    for name, scores in scores_by_split(before).items():
        accuracy, loss, of_int8 = scores.get("accuracy"), scores.get("loss"), scores_by_split(after)[name]
        if loss is not None and of_int8["loss"] is None:
            yield f"the {name} loss of int8 is not finite; use the float file"
        elif accuracy is not None and (lost := accuracy - of_int8["accuracy"]) > 0:
            yield f"int8 loses {100 * lost:.2g} points of {name} accuracy, on {scores['samples']:,} samples"
        elif loss and (rise := (of_int8["loss"] - loss) / abs(loss)) > LOSS_RISE:
            yield f"int8 raises the {name} loss by {rise:.1%}"
    for key, what in (("ms", "one sample"), ("batch_ms", f"{before['batch']} samples")):
        if before[key] and after[key] > before[key]:
            yield f"int8 is slower on this processor: {after[key] / before[key]:.2f} times the time for {what}"
    if after["bytes"] >= before["bytes"]:
        yield "the int8 file is no smaller: the model has too few weights"


def _format_from_suffix(out: Path) -> ExportFormat:
    """Return the export format for a file's extension."""
    for kind in REQUIRED_PACKAGES:
        if out.suffix.lower() == f".{kind}":
            return kind
    endings = ", ".join(f".{kind}" for kind in REQUIRED_PACKAGES)
    raise ConfigError(f"--out: got {out}; give a file that ends in one of {endings}, or its --format")
