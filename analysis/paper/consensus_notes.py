"""What the caption of a figure of the consensus distance says of the distance, and of the runs that have no line."""

from typing import Final

import pandas as pd

from structlearn.analysis.load import Records
from structlearn.analysis.paper.notes import Note
from structlearn.analysis.paper.wording import count_runs, join_names
from structlearn.analysis.rank_models import find_undrawn_runs

_DEFINITION: Final = (
    "The distance is the mean over the ranks of the squared distance between a rank's weights and the average weights, "
    "estimated before a step's exchange."
)


def describe_consensus(records: Records, runs: pd.DataFrame) -> list[Note]:
    """Return the caption's sentences for some runs, which they name by their `group`."""
    texts = [_DEFINITION]
    is_zero, has_changed = find_undrawn_runs(records, runs)
    if is_zero.any():
        names = join_names(runs.loc[is_zero, "group"], too_many="the settings whose ranks hold one model")
        texts.append(f"It is zero for {names}, which the logarithmic axis cannot show.")
    if records.consensus.loc[records.consensus["error"] == 0, "run"].isin(runs.loc[~is_zero, "run"]).any():
        texts.append("Single measurements of zero are left out.")
    if has_changed.any():
        start = count_runs(int(has_changed.sum()), of=runs.loc[has_changed, "group"])
        texts.append(f"{start} not drawn, because the number of ranks changed.")
    return list(map(Note.legend, texts))
