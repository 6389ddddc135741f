"""The promotion rule of asynchronous successive halving (ASHA, Li 2020).

The rule is a pure function that stores no decisions: a run's progress shows whether it was promoted. So the rule may be
changed, runs may be added, and a process may die at any moment.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Annotated, Literal, NamedTuple

from structlearn.jobs.sweep.file.halving_rule import Halving
from structlearn.jobs.sweep.search.results import Score
from structlearn.jobs.sweep.trial_ranking import State, rank_trials

Phase = Literal["out", "assigned", "unscored", "done", "at_rung"]
"""Where a trial stands in halving. It follows from the stored fields: the first row that fits holds.

| phase | meaning | becomes |
|---|---|---|
| `out` | It has failed or was cancelled, so no other run waits for it. | any other, once it is retried |
| `assigned` | A job is to train it up to the epoch `until`. | `at_rung`, `done` or `out`, when its folder is read |
| `unscored` | It has no job, and no score at any rung. | `assigned` or `out` |
| `done` | It has trained to its end. | `assigned`, if it must train again for a lost record |
| `at_rung` | It has scores, and no job. | `assigned`, if it is promoted and a job takes it; or `out` |

`HalvingState.claim_runs` and `HalvingSearch.assign` give a trial to a job, and `HalvingState.refresh_trial` takes it
back. A new rule drops its scores until they are read again. The flags `aside` and `unread` are independent of the
phase. Promotion is no phase either, because it depends on all trials: see `HalvingDecision.due`.
"""


@dataclass
class Trial:
    """A run that takes part in halving.

    Attributes:
        id: the run's id.
        setting: a key shared by the runs that differ only in their seeds.
        epochs: the planned number of epochs; 0 for a script that does not say.
        needs: a key shared by the runs that have the same resources.
        epoch: the number of epochs it had trained when a job last released it.
        until: the epoch up to which a job is to train it; 0 if no job has it.
        state: how far it was when it was last read. Early stopping makes it `done` too.
        scores: its score at each rung that it has reached, followed by that of its selected model if it is done.
        unread: whether its record could not be read. It ranks last until reading succeeds.
        aside: whether it was removed from the sweep file. It does not compete, and stays at its next rung.
        loss_column: the column of its record with the loss by which it is compared.
        incomparable: whether the ranking depends on that loss, but its record lacks it.
        minimized: whether its record says that lower values of the rule's metric are better.
    """

    id: Annotated[str, "id"]
    setting: Annotated[str, "setting"]
    epochs: Annotated[int, "epochs"]
    needs: Annotated[str, "needs"] = ""
    epoch: Annotated[int, "epoch"] = 0
    until: Annotated[int, "until"] = 0
    state: Annotated[State, "state"] = "open"
    scores: Annotated[list[Score], "scores"] = field(default_factory=list)
    unread: Annotated[bool, "unread"] = False
    aside: Annotated[bool, "aside"] = False
    loss_column: Annotated[str, "loss_column"] = "valid_loss"
    incomparable: Annotated[bool, "incomparable"] = False
    minimized: Annotated[bool, "minimized"] = False

    @property
    def done(self) -> bool:
        """Whether it has trained to its end."""
        return self.state == "done"

    @property
    def out(self) -> bool:
        """Whether no other run waits for it."""
        return self.state in {"failed", "cancelled", "interrupted"}

    @property
    def can_continue(self) -> bool:
        """Whether it has epochs left, and may train them without a retry."""
        return not (self.done or self.out)

    @property
    def phase(self) -> Phase:
        """Where it stands in halving."""
        if self.out:
            return "out"
        if self.until:
            return "assigned"
        if not self.scores:
            return "unscored"
        return "done" if self.done else "at_rung"

    @property
    def is_at_rest(self) -> bool:
        """Whether it is done or at a rung, and its scores could be read."""
        return self.phase in {"done", "at_rung"} and not self.unread

    def score(self, level: int) -> Score:
        """Return the score at rung number `level`. A final score holds for all later rungs, a divergence for all."""
        return self.scores[-1] and self.scores[min(level, len(self.scores) - 1)]


Setting = Sequence[Trial]


class Rung(NamedTuple):
    """The settings at a rung, or at the end."""

    epochs: int
    ranked: list[Setting]
    """Settings with a run that has reached it, best first."""
    promoted: list[Setting]
    """Settings that are promoted from it, or have been."""


class HalvingDecision(NamedTuple):
    """The result of applying the halving rule."""

    rungs: list[Rung]
    """All rungs; the last is the end of the longest runs."""
    due: dict[str, int]
    """Runs that should train, with the epoch at which they pause: highest rung first, and within a rung best first."""


def apply_halving_rule(rule: Halving, trials: Iterable[Trial], *, growing: bool = False) -> HalvingDecision:
    """Return which runs should train, and up to which epoch.

    A setting is promoted from a rung when all its runs have reached it, and it is among the best n // factor of the n
    settings there. Once no more settings can arrive, the best one is promoted even if n is smaller than the factor. If
    some runs cannot be compared, all are promoted. `growing` means that a search will add more settings.
    """
    settings: dict[str, list[Trial]] = {}
    aside = {}
    for trial in trials:
        if not trial.aside:
            settings.setdefault(trial.setting, []).append(trial)
        elif trial.until:
            aside[trial.id] = max(trial.until, rule.from_epochs)
    field: list[Setting] = list(settings.values())
    end = max((trial.epochs or _horizon(rule, trial) for setting in field for trial in setting), default=0)
    factor = 1 if any(trial.incomparable for setting in field for trial in setting) else rule.factor
    rungs, due = [], dict[str, int]()
    for level, epochs in enumerate([*rule.rungs(end), end]):
        # The settings that have come this far train up to this rung. One that is due at a lower rung moves up.
        for setting in field:
            for trial in setting:
                if trial.can_continue and (trial.until or trial.epoch < epochs):
                    due.pop(trial.id, None)
                    due[trial.id] = epochs
        # A setting with a seed on its way counts in the ranking, but is not promoted before that seed has arrived.
        coming = {trial.setting for setting in field for trial in setting if trial.id in due and trial.epoch < epochs}
        ranked: list[Setting] = [settings[name] for name in _rank_settings(rule, field, level)]
        quota = max(len(ranked) // factor, 0 if due or growing else 1)
        best = [each for each in ranked[:quota] if each[0].setting not in coming and not all(run.out for run in each)]
        # A promotion is never taken back, even if better settings have arrived since.
        past = [each for each in field if _was_promoted(each, epochs, epochs * rule.factor)]
        field = list({each[0].setting: each for each in best + past}.values()) if epochs < end else []
        rungs.append(Rung(epochs, ranked, field))
    return HalvingDecision(rungs, dict(sorted((due | aside).items(), key=itemgetter(1), reverse=True)))


def _horizon(rule: Halving, trial: Trial) -> int:
    """Return what stands for the length of a run that has not said it: its end, or else its next rung."""
    if trial.done:
        return max(trial.epoch, 1)
    return rule.rungs(rule.factor * max(trial.epoch + 1, trial.until, rule.from_epochs))[-1]


def _was_promoted(setting: Setting, rung: int, following: int) -> bool:
    """Return whether a setting was already promoted from a rung. A run abandoned between two rungs competes again."""
    return any(run.until > rung or run.epoch >= following or (run.done and run.epoch > rung) for run in setting)


def _rank_settings(rule: Halving, field: Iterable[Setting], level: int) -> Iterator[str]:
    """Return the keys of the settings with a run that has reached a rung, best first."""
    diverged, scores, losses = {}, {}, {}
    for setting in field:
        if there := [run for run in setting if run.done or level < len(run.scores)]:
            name = setting[0].setting
            diverged[name], value, losses[name] = mean_score(there, level)
            sign = 1 if any(run.minimized for run in there) else -1
            scores[name] = 0 if rule.metric == "valid_loss" and not rule.mode else sign * value
    return rank_trials(scores, lambda name: (losses[name], name), diverged=diverged)


def mean_score(setting: Setting, level: int) -> tuple[float, float, float]:
    """Return the fraction of a setting's runs at a rung that diverged, and the mean score and loss of the others.

    The fraction is infinite if all runs at the rung have failed or are cancelled.
    """
    scores = [run.score(level) for run in setting if not run.out and (run.done or level < len(run.scores))]
    finite = list(filter(None, scores))
    if not finite:
        return 1.0 if scores else math.inf, 0.0, 0.0
    value, loss = map(math.fsum, zip(*finite, strict=True))
    return 1 - len(finite) / len(scores), value / len(finite), loss / len(finite)
