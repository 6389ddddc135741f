"""What a caption says of the samples behind its scores: that they are a subset, or the same for all seeds."""

from collections.abc import Iterable, Mapping, Sequence

import pandas as pd

from structlearn.analysis.compare.unlike_scores import SPLIT_NAMES, ScoreOrigin, count_samples, read_origins
from structlearn.analysis.load import Records
from structlearn.analysis.paper.latex_floats import capitalize_first
from structlearn.analysis.paper.notes import Note
from structlearn.analysis.paper.wording import name_scores


def note_subsets(origins: Mapping[str, Sequence[ScoreOrigin]], *, are_curves: bool) -> list[Note]:
    """Return a sentence on the scores that cover only a part of their split, given the origins of each one's values."""
    scores: dict[str, list[str]] = {}
    for score, found in origins.items():
        if partial := [origin for origin in found if origin.is_subset]:
            totals = [origin.split_size for origin in partial if origin.split_size]
            whole = f"of the {count_samples(totals)} samples" if len(totals) == len(partial) else "samples"
            some = " in some runs, and on all samples in the others" if len(partial) < len(found) else ""
            text = f"a subset of {count_samples([origin.samples for origin in partial])} {whole}{some}"
            scores.setdefault(text, []).append(score)
    notes = []
    for text, names in scores.items():
        subject = f"{'curves of ' * are_curves}{name_scores(names)} {'are' if are_curves or names[1:] else 'is'}"
        notes.append(Note.legend(f"{capitalize_first(subject)} measured on {text}."))
    if not are_curves and any(origin.is_subset and origin.split_size for found in origins.values() for origin in found):
        advice = "structlearn evaluate FOLDER scores the whole splits for the tables; give it the same --answer, if any"
        notes.append(Note.advice(advice))
    return notes


def describe_fixed_samples(records: Records, compared: Iterable[tuple[pd.DataFrame, str]]) -> list[str]:
    """Return a sentence on the intervals of those columns, each with its runs and score, whose seeds share samples."""
    fixed, is_every_column = [], True
    for runs, score in compared:
        origins = read_origins(records, runs, score)
        if len({(origin.samples, origin.checksum) for origin in origins}) == 1 and origins[0].checksum:
            fixed.append((SPLIT_NAMES[score.partition("_")[0]], origins[0].samples, origins[0].checksum))
        elif origins and score.partition("_")[0] in SPLIT_NAMES:
            is_every_column = False
    if not fixed:
        return []
    splits = " and ".join(dict.fromkeys(split for split, *_ in fixed))
    sets = f"a fixed {splits} set" if len(set(fixed)) == 1 else f"fixed {splits} sets"
    start = "The intervals" if is_every_column else "In some columns, the intervals"
    return [f"{start} cover only the seeds, on {sets} of {count_samples([count for _, count, _ in fixed])} samples."]
