"""``structlearn export``: write the network that a run ended with to one file."""

from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, Literal

from structlearn.hpc.errors import ConfigError, RunError

Format = Literal["pt2", "onnx", "safetensors"]
NEEDED: Final[dict[Format, tuple[str, ...]]] = {
    "pt2": (),
    "onnx": ("onnx", "onnxscript"),
    "safetensors": ("safetensors",),
}
"""Packages that each format needs besides torch."""


def check_trained(run_dir: Path, command: str, extra: str, *packages: str) -> None:
    """Check what can be told before torch is loaded.

    Args:
        run_dir: the folder of a run that has ended.
        command: what needs its network.
        extra: name of the extra with all packages for it.
        *packages: what that needs besides torch.

    Raises:
        ConfigError: there is no such folder.
        RunError: a package is missing.
    """
    if not run_dir.is_dir():
        raise ConfigError(f"{run_dir}: no such folder; give the folder that a run was trained in")
    if missing := [name for name in ("torch", *packages) if find_spec(name) is None]:
        needed = " and ".join(missing)
        raise RunError(f"{command} needs {needed}, not installed here; pip install 'structlearn[{extra}]'")


def export(run_dir: Path, kind: Format | None, out: Path) -> str:
    """Write the file, and return a sentence that describes it. All checks that need no torch come before it is loaded.

    Args:
        run_dir: the folder of a run that has ended.
        kind: the file's format; None: the one that its name ends in.
        out: the file.

    Raises:
        ConfigError: `run_dir` is no folder, `out` is one, or its name does not tell the format.
        RunError: a package is missing, or :func:`structlearn.hpc.export.export` fails.
    """
    kind = kind or _by_ending(out)
    check_trained(run_dir, f"export --format {kind}", "export", *NEEDED[kind])
    if out.is_dir():
        raise ConfigError(f"--out: {out} is a folder; give the name of a file in it, such as {out / f'network.{kind}'}")
    from structlearn.hpc.export import export as write
    from structlearn.hpc.inference import note

    done = write(run_dir, kind, out)
    said = [f"structlearn: {text}" for text in done.notes]
    said.append(f"export: {out} ({kind}, {done.parameters:,} parameters, {done.bytes:,} bytes)")
    if timed := note(run_dir, again=False):
        said.append(told(timed))
    return "\n".join(said)


def told(timed: dict[str, Any]) -> str:
    """Return a line on a network's inference time."""
    batch = f", {timed['batch_ms']} ms for {timed['batch']}" if timed["batch_ms"] else ""
    return f"inference in torch: {timed['ms']} ms for one sample{batch} ({timed['device']})"


def _by_ending(out: Path) -> Format:
    """Return the format that a file's name ends in."""
    for kind in NEEDED:
        if out.suffix.lower() == f".{kind}":
            return kind
    endings = ", ".join(f".{kind}" for kind in NEEDED)
    raise ConfigError(f"--out: got {out}; give a file that ends in one of {endings}, or its --format")
