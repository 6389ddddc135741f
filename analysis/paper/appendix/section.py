"""A paper's appendix: settings, searches, seeds, hardware, versions, compute, and what was left out or assumed.

It is running text. A table of unknown length cannot break across the columns of a page, not even with longtable.
"""

import re
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.paper.appendix.fixed_values import find_fixed_values
from structlearn.analysis.paper.appendix.methods import describe_methods, describe_setup
from structlearn.analysis.paper.appendix.resources import describe_compute, describe_hardware, describe_versions
from structlearn.analysis.paper.comparison import Comparison, group_by_cell
from structlearn.analysis.paper.latex_floats import label_name
from structlearn.analysis.paper.notes import Note, Place, texts_for
from structlearn.analysis.paper.private_paths import hide_all_folders, hide_folders, without_folders
from structlearn.analysis.paper.tuned_methods import TunedMethods
from structlearn.analysis.records.record_schema import NOTES, VARIANT, WARNINGS
from structlearn.analysis.table_writers import escape_tex
from structlearn.analysis.what_ran import count_with_names, list_names

_ADVICE: Final = re.compile(r"; (?:give|set|add|use|list|name|remove|put|write|pass|if|to|for|or) [^;]*")
"""A clause of a run's note that tells its author what to do."""
_FIRST_LINE: Final = "% Written by structlearn paper, which replaces this file while it has this line."
_WORD_CHARS: Final = 32  # that fit into a column; a longer word may break
_LINE_CHARS: Final = 2000  # TeX's buffer for a line is limited


def appendix_path(folder: Path) -> Path:
    """Return where the appendix goes. A paper may well have an `appendix.tex` of its own, which keeps its name."""
    file = folder / "appendix.tex"
    if file.is_file() and not file.read_bytes().startswith(_FIRST_LINE.encode()):
        return folder / "appendix_generated.tex"
    return file


def appendix_text(file: Path, comparison: Comparison, study: TunedMethods | None, notes: Sequence[Note]) -> str:
    """Return the appendix as a section, with those `notes` of the tables and figures that belong there."""
    fixed = find_fixed_values(comparison)
    if study:
        notes = [note for note in notes if not note.is_in_methods]
    remarks = [*texts_for(Place.APPENDIX, notes), *_describe_unshown(comparison), *_describe_messages(comparison.runs)]
    if grouping.is_paused_at_rung(comparison.records.runs).any():
        remarks.append("A paused run was stopped early by successive halving.")
    parts = {
        "Setup": describe_setup(comparison, fixed),
        "Methods": describe_methods(comparison, study, fixed),
        "Resources": [
            ("Hardware", describe_hardware(comparison)),
            ("Software versions", describe_versions(comparison)),
            ("Total compute", describe_compute(comparison)),
        ],
        "Omissions and notes": [("", remarks or ["No run was left out."])],
    }
    lines = [r"\section{Experimental details}", rf"\label{{sec:{label_name(file)}}}", r"\begingroup\raggedright"]
    for title, entries in parts.items():
        lines += ["", rf"\subsection{{{title}}}"]
        for heading, paragraphs in entries:
            if heading:
                lines.append(rf"\smallskip\textbf{{{_to_tex(heading)}}}\par\nopagebreak")
            lines += [rf"{_to_tex(text)}\par\smallskip" for text in paragraphs if text]
    return "\n".join([_FIRST_LINE, *lines, r"\endgroup"]) + "\n"


def _to_tex(text: str) -> str:
    words = []
    for word in hide_folders(text).split():
        pieces = [word[start : start + _WORD_CHARS] for start in range(0, len(word), _WORD_CHARS)]
        # Two hyphens would become a dash.
        words.append(r"\allowbreak{}".join("-{}-".join(map(escape_tex, piece.split("--"))) for piece in pieces))
    return textwrap.fill(" ".join(words), _LINE_CHARS, break_long_words=False, break_on_hyphens=False)


def _describe_unshown(comparison: Comparison) -> list[str]:
    """Return a sentence on the runs that `--only` has left out."""
    runs = comparison.loaded.runs
    runs = runs[~grouping.is_trial(runs) & ~runs["run"].isin(comparison.records.runs["run"])]
    if runs.empty:
        return []
    variants = [comparison.names.value(VARIANT, variant) for variant in runs.get(VARIANT, ())]
    count = count_with_names(variants, len(variants)) if variants else len(runs)
    return [f"Runs of the study that were not selected for these results: {count}."]


def _describe_messages(runs: pd.DataFrame) -> list[str]:
    """Return what the runs have left out or assumed. Warnings are only counted, since they may name hosts."""
    runs = group_by_cell(runs)
    settings: dict[str, list[str]] = {}
    for group, messages in zip(runs["group"], runs.get(NOTES, ()), strict=False):
        for message in messages.splitlines():
            settings.setdefault(message, []).append(group)
    roots = sorted({root for root in runs.get("config.data.root", ()) if isinstance(root, str)}, key=len, reverse=True)
    sentences = []
    for message, groups in settings.items():
        text = _ADVICE.sub("", message).removesuffix(".")
        for root in roots:  # these may contain spaces
            text = text.replace(root.rstrip("/"), without_folders(root))
        whose = "all runs" if len(groups) == len(runs) else list_names(groups, len(groups))
        sentences.append(f"Noted by {whose}: {hide_all_folders(text)}.")
    warned = runs.loc[runs[WARNINGS] != "", "group"].tolist() if WARNINGS in runs else []
    if warned:
        sentences.append(f"Runs that gave a warning: {count_with_names(warned, len(warned))}.")
    return sentences
