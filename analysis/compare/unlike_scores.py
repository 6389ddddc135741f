"""Find out whether the scores of one column were computed by different code, or on different samples.

The training and `structlearn evaluate` record both facts. A score that lacks them, as a script's does, is
compared with no other.

Only the split of the shown score counts, and rows are compared at the seeds that they share, since a seed may draw the
split. `hpc/data/scored_samples.py` says which samples count as the same.
"""

import json
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import pandas as pd

from structlearn.analysis import grouping
from structlearn.analysis.load import Records
from structlearn.analysis.records.record_schema import SCORE_CODE, SCORED_SAMPLES, SELECTED_EPOCH, SPLIT_SIZES
from structlearn.analysis.what_ran import list_names
from structlearn.arguments.code_versions import list_files

SPLIT_NAMES: Final = {"valid": "validation", "test": "test"}
_SAMPLE_KEYS: Final = ("data.name", "data.root", "data.test", "data.length", "data.options", "evaluation.samples")
"""The keys that a sentence names if the rows differ in them. Whether the samples differ is up to the checksums."""


class ScoreOrigin(NamedTuple):
    """How one run's score was computed. What is not known is 0 or empty."""

    row: str
    seed: str
    is_evaluated: bool
    samples: int
    checksum: str
    code: dict[str, Any]
    is_subset: bool = False
    split_size: int = 0


def describe_unlike_scores(records: Records, runs: pd.DataFrame, score: str) -> list[tuple[str, str]]:
    """Return a sentence and a caption's clause for each reason why the values of a score cannot be compared.

    Args:
        records: The records that contain the runs.
        runs: The finished runs of one column, whose `group` names their row.
        score: The column of `runs` that is shown.
    """
    if score not in runs:
        return []
    origins = read_origins(records, runs, score)
    return [*_describe_code(origins, score), *_describe_samples(origins, runs[runs[score].notna()], score)]


def read_origins(records: Records, runs: pd.DataFrame, score: str) -> list[ScoreOrigin]:
    """Return how a score was computed for each of the runs, with a `group`, that has it."""
    runs = runs[runs[score].notna()]
    split, _, metric = score.partition("_")
    names = {score, score.replace("_task_loss", "_loss")}  # without a custom loss, the task's is a copy
    stored = records.evaluations[records.evaluations["score"].isin(names)].to_dict("records")
    evaluated = {(entry["run"], entry["epoch"], entry["value"]): entry for entry in stored}
    sources = records.sources.set_index("run")[[SPLIT_SIZES, SCORED_SAMPLES, SCORE_CODE]]
    origins = []
    columns = (runs[name] for name in ("run", "group", "seed", SELECTED_EPOCH, score))
    for run, row, seed, epoch, value in zip(*columns, strict=True):
        entry = evaluated.get((run, epoch, value))
        sizes, checksums, codes = (json.loads(text or "{}") for text in sources.loc[run])
        if entry:
            samples, checksum, code = entry["samples"], entry["samples_checksum"], json.loads(entry["code"] or "{}")
        else:
            checksum, code = checksums.get(split, ""), codes.get(metric, {})
            samples = sizes.get(f"{split}_scored", sizes.get(split)) or 0
        is_subset = (samples, checksum) == (sizes.get(f"{split}_scored"), checksums.get(split, ""))
        split_size = sizes.get(split) or 0
        origins.append(ScoreOrigin(str(row), str(seed), bool(entry), samples, checksum, code, is_subset, split_size))
    return origins


def _describe_code(origins: Sequence[ScoreOrigin], score: str) -> list[tuple[str, str]]:
    """Compare the function's name and the files' contents, so that code may move to another folder or module."""
    versions: dict[tuple[str, frozenset[str]], list[ScoreOrigin]] = {}
    for origin in origins:
        if origin.code:
            checksums = frozenset(checksum for _, checksum in origin.code["files"])
            versions.setdefault((origin.code["name"].partition(":")[2], checksums), []).append(origin)
    if len(versions) < 2:
        return []
    codes = [version[0].code for version in versions.values()]
    shared = frozenset.intersection(*(checksums for _, checksums in versions))
    edited = {file for code in codes for file, checksum in code["files"] if checksum not in shared}
    paths = [code["name"] for code in codes]
    what = f"different versions of {list_files(edited)}"
    if len(set(paths)) > 1:
        what = f"different code ({list_names(paths)})"
    first, *others = (list_names([origin.row for origin in version]) for version in versions.values())
    whose = "".join(f"; another for {rows}" for rows in others)
    return [(f"{score} was computed by {what}: one for {first}{whose}.", "the scores were computed by different code")]


def _describe_samples(origins: Sequence[ScoreOrigin], runs: pd.DataFrame, score: str) -> list[tuple[str, str]]:
    rows: dict[str, list[ScoreOrigin]] = {}
    for origin in origins:
        rows.setdefault(origin.row, []).append(origin)
    twins: dict[frozenset[tuple[str, int, str]], list[str]] = {}  # of hundreds of rows, only a few are compared
    for row, own in rows.items():
        if any(origin.checksum for origin in own):
            twins.setdefault(frozenset((origin.seed, origin.samples, origin.checksum) for origin in own), []).append(
                row
            )
    alike: list[list[str]] = []
    for same in twins.values():
        for group in alike:
            if not any(_rows_differ(rows[same[0]], rows[other]) for other in group):
                group.extend(same)
                break
        else:
            alike.append(same)
    if len(alike) < 2:
        return []
    groups = [[origin for row in group for origin in rows[row] if origin.checksum] for group in alike]
    split = score.partition("_")[0]
    subject = f"{SPLIT_NAMES.get(split, split)} samples"
    of_score = f" for {score}" if any(origin.is_evaluated for origin in origins) else ""
    counts = "; ".join(
        f"{count_samples([each.samples for each in group])} for {list_names([each.row for each in group])}"
        for group in groups
    )
    whole = f"The rows were scored on different {subject}{of_score}: {counts}."
    if causes := _find_causes(groups, runs, split):
        whole += f" They differ in {', and in '.join(causes)}."
    return [(whole, f"the methods were scored on different {subject}")]


def _rows_differ(ours: Sequence[ScoreOrigin], theirs: Sequence[ScoreOrigin]) -> bool:
    """Return whether two rows have different samples at a shared seed or, if they share no seed, at all seeds."""
    pairs = [(one, other) for one in ours for other in theirs]
    paired = [(one, other) for one, other in pairs if one.seed == other.seed]
    if paired:  # a seed may draw the split, which is then the same in both rows
        return any(_samples_differ(*pair) for pair in paired)
    return all(_samples_differ(*pair) for pair in pairs)


def _samples_differ(one: ScoreOrigin, other: ScoreOrigin) -> bool:
    """Return whether two runs are known to have different samples."""
    if not one.checksum or not other.checksum:
        return False
    is_same_kind = one.checksum.partition(":")[0] == other.checksum.partition(":")[0]
    return one.samples != other.samples or (is_same_kind and one.checksum != other.checksum)


def count_samples(counts: Sequence[int]) -> str:
    """Return a number of samples, or their range."""
    fewest, most = min(counts), max(counts)
    return f"{most:,}" if fewest == most else f"{fewest:,} to {most:,}"


def _find_causes(groups: Sequence[Sequence[ScoreOrigin]], runs: pd.DataFrame, split: str) -> list[str]:
    """Return what differs between the groups of rows, of the things that choose a split's samples."""
    keys: tuple[str, ...] = (*_SAMPLE_KEYS, "data.validation") if split == "valid" else _SAMPLE_KEYS
    sources = {frozenset(origin.is_evaluated for origin in group) for group in groups}
    if sources == {frozenset([True])}:  # `evaluate` scores all samples
        keys = tuple(key for key in keys if key != "evaluation.samples")
    prefixes = tuple(f"config.{key}." for key in keys)
    compared = runs[runs["group"].isin([origin.row for group in groups for origin in group])]
    differing = [
        str(column).removeprefix("config.").replace(".options.", ".")
        for column in runs.columns
        if f"{column}.".startswith(prefixes) and grouping.differs(compared[column])
    ]
    causes = [list_names(differing)] if differing else []
    if len(sources) > 1:
        causes.append("whether the training or evaluate has scored them")
    if not set.intersection(*({origin.seed for origin in group} for group in groups)):
        causes.append("their seeds")
    return causes
