"""The sizes of the data's splits, as the runs have recorded them."""

import json
from collections.abc import Mapping, Sequence
from typing import Final

from structlearn.analysis.paper.comparison import COLUMN, ROW, Comparison
from structlearn.analysis.records.record_schema import SPLIT_SIZES
from structlearn.analysis.what_ran import list_names

_PURPOSES: Final = {"train": "training", "valid": "validation", "test": "the test"}


def describe_splits(comparison: Comparison) -> list[str]:
    """Return a paragraph for each column of the table whose runs have recorded their splits."""
    recorded = comparison.loaded.sources.set_index("run")[SPLIT_SIZES]
    paragraphs = []
    columns = comparison.finished[COLUMN]
    if comparison.is_ladder and recorded[comparison.finished["run"]].nunique() == 1:
        columns = columns.map(lambda _: "")
    for column, runs in comparison.finished.groupby(columns, sort=False):
        rows: dict[str, list[str]] = {}
        for row, names in runs.groupby(ROW, sort=False)["run"]:
            sizes = [json.loads(text) for text in dict.fromkeys(recorded[names]) if text]
            rows.setdefault(_describe_sizes(sizes) if sizes else "", []).append(str(row))
        start = f"With {column!s}, samples" if column else "Samples"
        for text, labels in rows.items():
            whose = f" of {list_names(labels, len(labels))}" if len(rows) > 1 else ""
            if text:
                paragraphs.append(f"{start}{whose}: {text}.")
    return paragraphs


def _describe_sizes(sizes: Sequence[Mapping[str, int | None]]) -> str:
    parts = []
    for split, purpose in _PURPOSES.items():
        text = f"{_describe_counts([size[split] for size in sizes])} for {purpose}"
        scored = [size[f"{split}_scored"] for size in sizes if f"{split}_scored" in size]
        parts.append(f"{text} ({_describe_counts(scored)} of them are scored during training)" if scored else text)
    if sets := list(dict.fromkeys(key for size in sizes for key in size if key.startswith("test/"))):
        counts = {key.removeprefix("test/"): _describe_counts([size.get(key) for size in sizes]) for key in sets}
        parts[2:] = [f"{count} for the test on {name}" for name, count in counts.items()]
    return f"{', '.join(parts[:-1])} and {parts[-1]}"


def _describe_counts(counts: Sequence[int | None]) -> str:
    """Return the number of samples, or its range over the seeds."""
    known = [count for count in counts if count is not None]
    if not known:
        return "a stream"
    return f"{known[0]:,}" if min(known) == max(known) else f"{min(known):,} to {max(known):,}"
