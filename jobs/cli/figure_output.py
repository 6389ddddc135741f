"""Check and write the figure file of a command (``--out``)."""

from importlib.util import find_spec
from pathlib import Path
from typing import Any

from structlearn.hpc.errors import ConfigError, RunError


def can_plot() -> bool:
    """Return whether the packages for figures are installed, without importing them."""
    return all(map(find_spec, ("matplotlib", "pandas")))


def figure_format(out: Path) -> str:
    """Return the format of a figure file, "png" or "pdf". Raises RunError if the plotting packages are missing."""
    if (kind := out.suffix[1:].lower()) not in {"png", "pdf"} or out.is_dir():
        raise ConfigError(f"--out: got {out}; give the name of a file that ends in .png or .pdf")
    try:
        import structlearn.analysis.style  # noqa: F401 - imports every package that figures need
    except ModuleNotFoundError as error:
        raise RunError(f"--out: {error.name} is not installed; pip install 'structlearn[analysis]'") from None
    return kind


def write_figure(figure: Any, kind: str, out: Path) -> None:
    """Save a figure in the format `kind`, and create its folder if needed."""
    from structlearn.analysis.style import render_figure

    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_bytes(render_figure(figure, kind))
