"""Take a cell's trials and its winner from a climb that the study has stored as ended, instead of replaying one.

Such a climb is known by its trials' runs, and not by a variant. So it also serves a renamed variant, and a further
length whose proxy gives the same trials. Another `tune`, start or setting of the trials is another search; the earlier
file then gives the earlier winner again. These are the climbs of releases before 0.7.0, which chose other trials.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from structlearn.arguments.tuning_file import EndedClimb, Trial
from structlearn.jobs.sweep.climb import Climb, ClimbTrial
from structlearn.jobs.sweep.search.tuning.cell import Cell, stored_text
from structlearn.jobs.sweep.search.tuning.state import Study


def recall_climb(
    study: Study,
    cell: Cell,
    listed: Sequence[dict[str, Any]],
    trial_at: Callable[[dict[str, Any]], Trial],
    is_valid: Callable[[dict[str, Any]], bool],
) -> Climb | None:
    """Return the ended climb that is a cell's own; None if it has none. One whose results have changed is forgotten.

    Args:
        study: the cell's study.
        cell: a cell that has its starts.
        listed: the distinct combinations of its tuned keys that do not climb.
        trial_at: returns the cell's trial with these values, as its runs are now.
        is_valid: returns whether a trial may have these values.
    """
    for ended in study.ended_climbs:
        if stored_text(ended.space) != stored_text(cell.space) or ended.starts != cell.starts:
            continue
        if not _has_settings(ended, cell, listed, is_valid):
            continue
        pairs = ((stored, is_valid(stored.values) and trial_at(stored.values)) for stored in ended.trials)
        if not all(now and now.runs == stored.runs for stored, now in pairs) or _can_go_further(ended, is_valid):
            continue
        if not all(_has_same_result(stored, trial_at(stored.values)) for stored in ended.trials):
            study.ended_climbs.remove(ended)
            study.unannounced.append(
                f"{cell.label}: the results of its trials have changed, so it climbs again and may choose other trials"
            )
            return None
        return Climb(
            tuple(ClimbTrial(trial.values, trial.round) for trial in ended.trials),
            is_ended=True,
            winner=None if ended.winner is None else ended.trials[ended.winner].values,
            edges=tuple(ended.edge_facts),
            flat_ranges=tuple(ended.flat_ranges),
        )
    return None


def _has_settings(
    ended: EndedClimb, cell: Cell, listed: Sequence[dict[str, Any]], is_valid: Callable[[dict[str, Any]], bool]
) -> bool:
    """Return whether a climb has tried exactly the valid ones of the listed settings."""

    def setting_of(values: Mapping[str, Any]) -> str:
        return stored_text({key: values.get(key) for key in cell.space if key not in cell.starts})

    tried = {setting_of(trial.values) for trial in ended.trials}
    untried = [values for values in listed if setting_of(values) not in tried]
    return tried <= set(map(setting_of, listed)) and not any(is_valid(values | cell.starts) for values in untried)


def _can_go_further(ended: EndedClimb, is_valid: Callable[[dict[str, Any]], bool]) -> bool:
    """Return whether a value is allowed now whose exclusion has stopped the climb at its winner."""
    if ended.winner is None:
        return False
    winner = ended.trials[ended.winner].values
    return any(is_valid(winner | {edge.name: edge.numbers[0]}) for edge in ended.edge_facts if edge.kind == "invalid")


def _has_same_result(stored: Trial, now: Trial) -> bool:
    if now.holds_cell or now.is_finished != stored.is_finished:
        return False
    if now.score is None or stored.score is None:
        return now.score == stored.score
    return math.isclose(now.score, stored.score)
