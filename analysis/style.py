"""The style of all figures, and deterministic saving: the same data give the same bytes."""

import io
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import matplotlib as mpl
from matplotlib.backends.backend_agg import FigureCanvasAgg

if TYPE_CHECKING:
    from matplotlib.figure import Figure

PAGE_WIDTH: Final = 7.0  # inches: the text width of a two-column page

# Okabe and Ito's colors without the yellow, which is lost on white; safe for color blindness.
PALETTE: Final = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000", "#8C6D31")
_FURTHER_COLORS: Final = ("#332288", "#882255", "#999933", "#EE3377", "#117733", "#AA4499", "#44AA99", "#661100")
GREY: Final = "#8A8A8A"
_DASHES: Final = ("-", (0, (5, 1.5)), (0, (1, 1.2)), (0, (5, 1.5, 1, 1.5)))
_MARKERS: Final = ("o", "s", "^", "D", "v", "P", "X", "*")

_RC_PARAMS: Final[dict[Any, Any]] = {
    "font.family": "DejaVu Sans",  # comes with matplotlib, so the same everywhere
    "font.size": 7.5,
    "axes.titlesize": 8,
    "axes.labelsize": 7.5,
    "xtick.labelsize": 7,
    "ytick.labelsize": 7,
    "legend.fontsize": 7,
    "legend.title_fontsize": 7,
    "legend.frameon": False,
    "legend.handlelength": 2.6,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.linewidth": 0.6,
    "axes.edgecolor": "#444444",
    "axes.axisbelow": True,
    "axes.grid": True,
    "axes.grid.axis": "y",
    "grid.color": "#E4E4E4",
    "grid.linewidth": 0.5,
    "xtick.major.width": 0.6,
    "ytick.major.width": 0.6,
    "xtick.major.size": 2.5,
    "ytick.major.size": 2.5,
    "ytick.minor.size": 1.5,
    "lines.linewidth": 1.3,
    "lines.markersize": 3.2,
    "figure.dpi": 100,
    "savefig.dpi": 200,
    "savefig.facecolor": "white",
    "pdf.fonttype": 42,  # embed TrueType fonts: journals require it, and text stays searchable
    "axes.formatter.useoffset": False,
    "text.usetex": False,
}


@dataclass(frozen=True)
class LineStyle:
    """The style of one line. Dash and marker keep it distinguishable in black and white."""

    colour: str
    dash: Any = "-"
    marker: str = ""


def line_style(place: int) -> LineStyle:
    """Return the line style for an index. The first eight differ in both color and marker."""
    return LineStyle(PALETTE[place % len(PALETTE)], _DASHES[place % len(_DASHES)], _MARKERS[place % len(_MARKERS)])


def variant_style(place: int, line: int = 0) -> LineStyle:
    """Return the style of one of a variant's lines, which share a color. Sixteen variants differ in color."""
    colors = (*PALETTE, *_FURTHER_COLORS)
    shape = place + place // len(PALETTE) + line
    dash = _DASHES[(shape + line // len(_MARKERS)) % len(_DASHES)]
    return LineStyle(colors[place % len(colors)], dash, _MARKERS[shape % len(_MARKERS)])


def figure_style() -> AbstractContextManager[None]:
    """Return a context that applies the matplotlib settings of all figures, and restores the caller's on exit."""
    # Based on matplotlib's defaults and not on the user's own file of settings: figures are the same on all
    # machines. The backend is left alone; a figure brings its own canvas.
    defaults: dict[Any, Any] = {
        key: value for key, value in mpl.rcParamsDefault.items() if not key.startswith("backend")
    }
    return mpl.rc_context({**defaults, **_RC_PARAMS})


def render_figure(figure: "Figure", kind: str) -> bytes:
    """Render the figure as `png` or `pdf`, without timestamps, so that equal figures give equal files."""
    buffer = io.BytesIO()
    FigureCanvasAgg(figure)
    metadata = {"png": {"Software": None}, "pdf": {"CreationDate": None, "Creator": None, "Producer": None}}
    with figure_style():
        figure.savefig(buffer, format=kind, metadata=metadata[kind])
    return buffer.getvalue()


def save(figure: "Figure", out_dir: Path, name: str) -> list[Path]:
    """Write the figure as `name.png` and `name.pdf`."""
    out_dir.mkdir(parents=True, exist_ok=True)
    paths = []
    for kind in ("png", "pdf"):
        paths.append(out_dir / f"{name}.{kind}")
        paths[-1].write_bytes(render_figure(figure, kind))
    return paths
