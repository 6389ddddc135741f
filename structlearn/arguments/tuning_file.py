"""The content of ``tuning.json``. ``structlearn/tuning_loader.py`` reads and writes it.

### Tuning

`sweep/tuning.json` is a JSON object. Its key `cells` has an *entry* for each variant that is tuned or builds on
another, at each point of the grid. The following tables have the file's keys, those of an entry that its sweep file
decides, those that follow from results, those of a trial, and those of an item of `edge_facts`, `flat_ranges`,
`scores`, `models` and `ended_climbs`. The file also has a mark of its format, and one from a later release is refused.
"""

import statistics
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Annotated, Any, Final

from structlearn.arguments.tuning_messages import Edge, FlatRange

TUNING_FILE: Final = "tuning.json"


@dataclass
class RunScore:
    """What a study remembers of a trial's finished run, so that it can do without the run's files.

    Attributes:
        run: the run's id.
        rule: the `rule` of the entry that has read it. Under another one, it does not count.
        objective: the name of its score.
        mode: `min` or `max`; empty if that is not known.
        score: null if it has diverged, or has none.
        loss: its validation loss, which breaks ties; null if it has no finite one.
        at_chance: whether it is no better than chance.
        seconds: its training time; null if that is not known.
        code_checksum: the checksum of the user's code that has trained it.
        error: if it has not finished, the error with which its code has refused a climb's value, under any rule.
    """

    run: Annotated[str, "run"]
    rule: Annotated[dict[str, str], "rule"]
    objective: Annotated[str, "objective"]
    mode: Annotated[str, "mode"]
    score: Annotated[float | None, "score"]
    loss: Annotated[float | None, "loss"]
    at_chance: Annotated[bool, "at_chance"] = False
    seconds: Annotated[float | None, "seconds"] = None
    code_checksum: Annotated[str, "code_checksum"] = ""
    error: Annotated[str, "error"] = ""


@dataclass
class SourceModel:
    """What a study remembers of a model that runs start from.

    Attributes:
        run: the id of the run that trains it.
        checksum: a hash of its tensors' checksums, when its checkpoint was last seen; empty if that is not known.
        files: the files beside that checkpoint which it needs.
        successors: for each run that starts from it, the `checksum` with which that run has begun.
        has_trained_again: whether it or its successors have started over, because it was lost or has changed.
    """

    run: Annotated[str, "run"]
    checksum: Annotated[str, "checksum"] = ""
    files: Annotated[list[str], "files"] = field(default_factory=list)
    successors: Annotated[dict[str, str], "successors"] = field(default_factory=dict)
    has_trained_again: Annotated[bool, "has_trained_again"] = False


@dataclass
class Trial:
    """One combination of a cell's tuned values.

    Attributes:
        values: its value for each tuned key.
        combination: the position of its first run among the combinations of the entry's sweep file.
        runs: the ids of its runs, one for each seed.
        state: as it was last read: `open`, `failed`, `cancelled` (by a run's id), `diverged` or `done`. A finished
            trial without a score counts as diverged.
        score: the mean score of its runs, if it is done.
        round: the round of the climb that has chosen it, from 1; 0 if the file lists or draws it.
        loss: the mean validation loss of its finished runs; null unless each has a finite one.
        at_chance: whether it is finished, and none of its runs is better than chance.
        refusal: the error of a failed trial whose code refuses the values that the climb has chosen; else empty.
    """

    values: Annotated[dict[str, Any], "values"]
    combination: Annotated[int, "combination"] = 0
    runs: Annotated[list[str], "runs"] = field(default_factory=list)
    state: Annotated[str, "state"] = "open"
    score: Annotated[float | None, "score"] = None
    round: Annotated[int, "round"] = 0
    loss: Annotated[float | None, "loss"] = None
    at_chance: Annotated[bool, "at_chance"] = False
    refusal: Annotated[str, "refusal"] = ""

    def sum_up(self, runs: Sequence[RunScore]) -> None:
        """Take the state and the means of its runs, which have all finished."""
        self.score, self.loss = _mean([run.score for run in runs]), _mean([run.loss for run in runs])
        self.state = "diverged" if self.score is None else "done"
        self.at_chance, self.refusal = all(run.at_chance for run in runs), ""

    @property
    def is_finished(self) -> bool:
        """Whether all its runs have trained to their end."""
        return self.state in {"done", "diverged"}

    @property
    def holds_cell(self) -> bool:
        """Whether no winner may be chosen without it."""
        return self.state in {"open", "failed"} and not self.refusal


def _mean(values: Sequence[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return statistics.fmean(known) if len(known) == len(values) else None


@dataclass
class CellDefinition:
    """A variant at one point of the sweep, if it is tuned or builds on another variant's results.

    Attributes:
        variant: the variant's name.
        label: that name, and the point.
        point: the values of the keys that tell the variant's entries apart.
        space: the variant's `tune`, which may be empty. A key without a range has its options under `climb`.
        objective: the score by which trials are compared; for a script without a monitor, empty until one has ended.
        mode: `min` or `max`; empty until it is known.
        rule: the `answer`, `monitor` and `mode` that select the results of its runs; empty if that is not known.
        has_one_loss: whether the trials' validation losses can be compared, to break ties.
        seeds: the number of runs that the winner gets.
        file: the position of its sweep file among the study's.
        defaults_version: the set of defaults of its trials; 0 for a script.
        only_seeds: the seeds to which `submit --only` has limited the winner's runs; null: all.
        sweep_file: the path of the file that it comes from, relative to the directory of the submission.
        combination: the position of its template among that file's combinations; null if the file lists its trials.
        definition: a hash of what that file says of it, without its name and seeds; empty if not known.
        starts: the value from which each key without a range climbs.
        trial_limit: the most trials that it can have; 0 if the file lists them.
        proxy: what its trials set beyond their values.
        keep_models: whether its finished trials keep their checkpoints.
        extends: the variant from whose winner it takes values; empty if there is none.
        starts_from: the variant from whose models its runs start; empty if there is none.
        is_frozen: whether its variant is deleted, so that it only keeps its row.
        has_unsubmitted_edit: whether its file now says something else of it, which `submit --only` has left out.
    """

    variant: Annotated[str, "variant"]
    label: Annotated[str, "label"]
    point: Annotated[dict[str, Any], "point"]
    space: Annotated[dict[str, Any], "space"]
    _: KW_ONLY
    objective: Annotated[str, "objective"] = ""
    mode: Annotated[str, "mode"] = ""
    rule: Annotated[dict[str, str], "rule"] = field(default_factory=dict)
    has_one_loss: Annotated[bool, "has_one_loss"] = True
    seeds: Annotated[int, "seeds"] = 1
    file: Annotated[int, "file"] = 0
    defaults_version: Annotated[int, "defaults_version"] = 0
    only_seeds: Annotated[list[int | None] | None, "only_seeds"] = None
    sweep_file: Annotated[str, "sweep_file"] = ""
    combination: Annotated[int | None, "combination"] = None
    definition: Annotated[str, "definition"] = ""
    starts: Annotated[dict[str, Any], "starts"] = field(default_factory=dict)
    trial_limit: Annotated[int, "trial_limit"] = 0
    proxy: Annotated[dict[str, Any], "proxy"] = field(default_factory=dict)
    keep_models: Annotated[bool, "keep_models"] = True
    extends: Annotated[str, "extends"] = ""
    starts_from: Annotated[str, "starts_from"] = ""
    is_frozen: Annotated[bool, "is_frozen"] = False
    has_unsubmitted_edit: Annotated[bool, "has_unsubmitted_edit"] = False


@dataclass
class StoredCell(CellDefinition):
    """A cell with what follows from the results so far.

    Attributes:
        trials: the combinations of values that compete.
        winner: the winner's position among the trials; null if there is none yet, or if no trial has a score.
        decided: whether the trials have ended, and the winner's runs exist. Until then, an earlier winner stays.
        final: the ids of the winner's runs.
        edge_facts: why better values may exist. The key `edges` has a sentence for each of these.
        flat_ranges: where the keys of the winner's climb have no effect.
        error: why the winner's runs could not be created.
        inherited: the values that it takes from the variant that it extends.
        models: the runs whose models it may start from, each with the checksum of the code that has trained it.
        sources: for each of its runs, the id of the run whose model it starts from.
        waits_for: the unfinished runs of the variants that it builds on, for which it waits.
        setting: a hash of the values of its final runs, without their seeds.
        final_by_seed: the id of each seed's final run.
    """

    trials: Annotated[list[Trial], "trials"] = field(default_factory=list)
    winner: Annotated[int | None, "winner"] = None
    decided: Annotated[bool, "decided"] = False
    final: Annotated[list[str], "final"] = field(default_factory=list)
    edge_facts: Annotated[list[Edge], "edge_facts"] = field(default_factory=list)
    flat_ranges: Annotated[list[FlatRange], "flat_ranges"] = field(default_factory=list)
    error: Annotated[str, "error"] = ""
    inherited: Annotated[dict[str, Any], "inherited"] = field(default_factory=dict)
    models: Annotated[dict[str, str], "models"] = field(default_factory=dict)
    sources: Annotated[dict[str, str], "sources"] = field(default_factory=dict)
    waits_for: Annotated[list[str], "waits_for"] = field(default_factory=list)
    setting: Annotated[str, "setting"] = ""
    final_by_seed: Annotated[dict[str, str], "final_by_seed"] = field(default_factory=dict)

    @property
    def edges(self) -> list[str]:
        """A sentence for each of the `edge_facts`."""
        return [edge.describe() for edge in self.edge_facts]


@dataclass
class EndedClimb:
    """A climb that has ended with other trials than a replay would choose.

    An entry takes its trials and its winner if it has the same `space` and `starts`, and these trials have the same
    runs with the same scores.

    Attributes:
        space: the `tune` that it has searched.
        starts: the value from which each key without a range has climbed.
        trials: its trials, with their results.
        winner: the winner's position among them; null if no trial has a score.
        edge_facts: why better values of the climbed keys may exist.
        flat_ranges: where these keys have no effect.
    """

    space: Annotated[dict[str, Any], "space"]
    starts: Annotated[dict[str, Any], "starts"]
    trials: Annotated[list[Trial], "trials"]
    winner: Annotated[int | None, "winner"]
    edge_facts: Annotated[list[Edge], "edge_facts"]
    flat_ranges: Annotated[list[FlatRange], "flat_ranges"]


@dataclass
class TuningFile:
    """The state of a study.

    Attributes:
        cells: the entries of the last sweep file, and the finished ones of the variants that it no longer has.
        files: the submitted sweep files of these entries, from which jobs create the runs of winners.
        untuned: the ids of the runs of the variants without `tune`.
        created: winners' runs that wait for a job, and that `waiting.json` has yet to take over.
        scores: the results of the trials' finished runs, also of those that no entry has any more.
        models: the models that runs start from.
        ended_climbs: the climbs that are not replayed.
        changes: a sentence for each time that a search has had to change its course.
        unannounced: such sentences that no command or job has printed yet.
    """

    cells: Annotated[list[StoredCell], "cells"]
    files: Annotated[list[dict[str, Any]], "files"] = field(default_factory=list)
    untuned: Annotated[list[str], "untuned"] = field(default_factory=list)
    created: Annotated[dict[str, int], "created"] = field(default_factory=dict)
    scores: Annotated[list[RunScore], "scores"] = field(default_factory=list)
    models: Annotated[list[SourceModel], "models"] = field(default_factory=list)
    ended_climbs: Annotated[list[EndedClimb], "ended_climbs"] = field(default_factory=list)
    changes: Annotated[list[str], "changes"] = field(default_factory=list)
    unannounced: Annotated[list[str], "unannounced"] = field(default_factory=list)
