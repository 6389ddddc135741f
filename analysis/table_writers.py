"""Write tables as Markdown, TeX and CSV. The CSV is safe to open in a spreadsheet: no text becomes a formula."""

import re
import unicodedata
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pandas as pd

from structlearn.analysis import formatting
from structlearn.analysis.setting_labels import SettingLabels

_FORMULA_START: Final = re.compile(r"(?![-+](?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?\Z)(?:\s*[=+\-@]|[\t\r])", re.ASCII)
"""Matches the start of non-numeric text that spreadsheets read as a formula.

`hpc/trained/prediction_files.py` has the same pattern, because neither package may import the other.
"""


@dataclass(frozen=True)
class TextTable:
    """Cells of text under their headings, whether each column holds numbers, and the (row, column) of bold cells."""

    cells: pd.DataFrame
    numeric: dict[str, bool]
    bold: Collection[tuple[int, int]] = ()

    def write(self, numbers: pd.DataFrame, out_dir: Path, name: str, note: str) -> None:
        """Write the three files of `write_table`."""
        texts = {
            "csv": csv_text(numbers),
            "md": _to_markdown(self.cells, self.numeric, self.bold, note, markup=False),
            "tex": _to_tex(self.cells, self.numeric, self.bold, note, _TEX_ESCAPES | _TEX_SYMBOLS),
        }
        for ending, text in texts.items():
            (out_dir / f"{name}.{ending}").write_text(text, encoding="utf-8", newline="\n")


def write_table(
    frame: pd.DataFrame,
    out_dir: Path,
    name: str,
    *,
    shown: pd.DataFrame | None = None,
    names: SettingLabels | None = None,
    bold: Collection[int] = (),
    note: str = "",
    formats: Collection[str] = ("csv", "md", "tex"),
) -> list[Path]:
    """Write a frame as `name.csv`, `name.md` and `name.tex`. The same frame gives the same bytes.

    The CSV file holds the numbers with ten significant digits; the other two are formatted for display.

    Args:
        frame: The table.
        out_dir: The folder; created if necessary.
        name: The stem of the file names.
        shown: A different frame to use for Markdown and TeX.
        names: Display labels for keys and values.
        bold: The positions of the rows to set in bold.
        note: A line below the table; in TeX a comment, for use as the caption.
        formats: Which of the three files to write.
    """
    shown = frame if shown is None else shown
    columns = [formatting.column_format(str(column), names) for column in shown.columns]
    numeric = {column.heading: column.write is not None for column in columns}
    cells = formatting.format_frame(shown, names)
    strong = {(row, column) for row in bold for column in range(cells.shape[1])}
    texts = {
        "csv": csv_text(frame),
        "md": _to_markdown(cells, numeric, strong, note, markup=names is None),
        "tex": _to_tex(cells, numeric, strong, note, _TEX_ESCAPES if names is None else _TEX_ESCAPES | _TEX_SYMBOLS),
    }
    out_dir.mkdir(parents=True, exist_ok=True)
    paths = []
    for ending in formats:
        paths.append(out_dir / f"{name}.{ending}")
        paths[-1].write_text(texts[ending], encoding="utf-8", newline="\n")
    return paths


def csv_text(frame: pd.DataFrame, float_format: str | None = "%.10g") -> str:
    """Return a frame as CSV. Text that a spreadsheet would read as a formula gets a leading apostrophe."""
    safe = frame.rename(columns=_escape_formula)
    for index, (_, column) in enumerate(frame.items()):
        if not pd.api.types.is_numeric_dtype(column):
            safe.isetitem(index, pd.array([_escape_formula(each) for each in column.tolist()], dtype=object))
    return safe.to_csv(index=False, float_format=float_format, lineterminator="\n")


def _escape_formula(value: Any) -> Any:
    if not isinstance(value, str):
        return value
    text = value.replace("\r\n", "\n").replace("\r", "\n")  # csv may leave \r without quotes, where it begins a row
    return f"'{text}" if _FORMULA_START.match(value) else text


def _to_markdown(
    shown: pd.DataFrame, numeric: dict[str, bool], bold: Collection[tuple[int, int]], note: str, *, markup: bool
) -> str:
    """Return a table as markdown. With `markup`, emphasis, code, links and formulas in its cells keep their meaning."""

    def line(cells: list[str]) -> str:
        return "| " + " | ".join(cells) + " |"

    def escape(text: str) -> str:
        text = " ".join(text.replace("\\", "\\\\").replace("|", "\\|").replace("<", "&lt;").split())
        return text if markup else re.sub(r"[*`$~]|\b_|_\b|\](?=\()", r"\\\g<0>", text)

    heads = [str(name) for name in shown.columns]
    rule = ["---:" if numeric[head] else ":---" for head in heads]
    rows = [[escape(str(value)) for value in row] for row in shown.to_numpy()]
    for row, column in bold:
        rows[row][column] = f"**{rows[row][column]}**"
    lines = [line(cells) for cells in [[escape(head) for head in heads], rule, *rows]]
    return "\n".join([*lines, "", escape(note)] if note else lines) + "\n"


_TEX_ESCAPES = {
    "\\": r"\textbackslash{}",
    **{sign: f"\\{sign}" for sign in "&%$#_{}"},
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "–": "--",
    "−": "$-$",
    "±": r"$\pm$",
    "∞": r"$\infty$",
}
_GREEK_NAMES = {
    sign: unicodedata.name(sign).split()[-1].replace("LAMDA", "LAMBDA") for sign in "αβγδεζηθικλμνξπρστυφχψωΓΔΘΛΞΠΣΦΨΩ"
}
_MATH_NAMES = {sign: name.lower() if sign.islower() else name.title() for sign, name in _GREEK_NAMES.items()} | {
    "≤": "leq", "≥": "geq", "≈": "approx", "≠": "neq", "∼": "sim", "∝": "propto", "∈": "in", "⋅": "cdot", "∗": "ast",
    "∇": "nabla", "∂": "partial", "√": "surd", "ℓ": "ell", "∆": "Delta", "Υ": "Upsilon", "ς": "varsigma",
    "ϵ": "epsilon", "ϑ": "vartheta", "ϕ": "phi", "ϱ": "varrho", "ϖ": "varpi",
    "↑": "uparrow", "↓": "downarrow", "†": "dagger",
}  # fmt: skip
_TEX_SYMBOLS = {"|": r"\textbar{}", "′": "$'$"} | {sign: f"$\\{name}$" for sign, name in _MATH_NAMES.items()}
_TEX_SYMBOLS |= dict(
    zip("ΑΒΕΖΗΙΚΜΝΟΡΤΧο", "ABEZHIKMNOPTXo", strict=True)
)  # TeX has no commands for these Greek letters


def _script_commands() -> dict[str, str]:
    """Return TeX for Unicode's subscripts and superscripts. pdflatex knows only ¹, ² and ³."""
    commands, known = {}, _TEX_ESCAPES | _TEX_SYMBOLS
    for code in (*range(0x2B0, 0x2E4), *range(0x1D2C, 0x1DC0), *range(0x2070, 0x20A0), 0x2C7C):
        sign = chr(code)
        kind, base = unicodedata.decomposition(sign).partition(" ")[0], unicodedata.normalize("NFKC", sign)
        if kind in {"<sub>", "<super>"} and (base.isascii() or base in known):
            commands[sign] = rf"\text{kind.strip('<>')}script{{{known.get(base, base)}}}"
    return commands


_TEX_SYMBOLS |= _script_commands()


def escape_tex(text: str, signs: dict[str, str] = _TEX_ESCAPES | _TEX_SYMBOLS) -> str:
    """Return TeX that prints a text as it is, on one line."""
    return "".join(signs.get(sign, sign) for sign in " ".join(text.split()))


def tex_row(cells: list[str]) -> str:
    """Join escaped cells to a row of a tabular."""
    text = " & ".join(cells)
    return "{}" * text.startswith(("[", "*")) + text + r" \\"  # the end of the row before would take these


def _to_tex(
    shown: pd.DataFrame, numeric: dict[str, bool], bold: Collection[tuple[int, int]], note: str, signs: dict[str, str]
) -> str:
    """Return a table as TeX, with the rules of the package booktabs."""

    def escape(text: str) -> str:
        return escape_tex(text, signs)

    def line(cells: list[str], row: int | None = None) -> str:
        texts = enumerate(map(escape, cells))
        return tex_row([rf"\textbf{{{text}}}" if (row, column) in bold else text for column, text in texts])

    heads = [str(name) for name in shown.columns]
    align = "".join("r" if numeric[head] else "l" for head in heads)
    rows = [line([str(value) for value in row], index) for index, row in enumerate(shown.to_numpy())]
    parts = [rf"\begin{{tabular}}{{{align}}}", r"\toprule", line(heads), r"\midrule", *rows]
    return "\n".join([*parts, r"\bottomrule", r"\end{tabular}", *([f"% {escape(note)}"] if note else [])]) + "\n"
