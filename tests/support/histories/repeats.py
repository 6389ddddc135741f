"""Whether something that has finished trains again. What changes the weights decides that, and no id of the product."""

import zlib
from typing import NamedTuple

from tests.support.histories.needs import Needs
from tests.support.histories.product import Order
from tests.support.histories.study import EPOCHS

REPEAT = "run trains twice"
"""The kind of this fault."""


class Training(NamedTuple):
    """A run's way to an epoch, which is the last one or a rung. `run` is its id, and `version` that of the code.

    `start` stands for the weights from which it has started. On a GPU, each repeat has another `take`.
    A script `is_mixed` if it has found a checkpoint of other code, so that it counts as resumed from that.
    A run `has_other_evaluations` if its shared beginning has rows at other steps than its own.
    """

    run: str
    order: Order
    version: int
    epoch: int
    take: int = 0
    start: int = 0
    is_mixed: bool = False
    has_other_evaluations: bool = False

    @property
    def setting(self):
        return self.order.setting

    @property
    def edition(self):
        """What its scores depend on, beside its setting."""
        return (self.version, self.take) if self.take else self.version

    @property
    def is_complete(self):
        return self.epoch == EPOCHS

    @property
    def weights(self):
        """A number that stands for its model."""
        steered_by = self.order.rule.steered_by if self.order.rule else ""
        return zlib.crc32(repr([*self.setting, self.edition, self.epoch, self.start, steered_by]).encode())


def note_excuses(project):
    """Note the runs that have lost a file which the study needs. They may train again, even if the need passes."""
    for run in project.without_record - project.awaiting_repeat:
        training = project.last[run]
        if not training.setting.is_trial:  # a configured run restores its record from its last checkpoint
            is_needed = not training.order.rule or run in project.without_model
        else:
            has_one_rule = len({file.rule for file in project.files[project.ended_under[run] :]}) == 1
            is_needed = run in project.unreported or run in project.forgotten or not has_one_rule
        if is_needed:
            project.awaiting_repeat.add(run)
    files = [file for file in project.files_in_force if any(variant.starts_from for variant in file.variants)]
    while files and (models := project.without_model - project.awaiting_repeat):
        needs = [Needs(project, file) for file in files]
        awaited = {run for run in models if any(each.may_await(project.last[run]) for each in needs)}
        if not awaited:
            break
        project.awaiting_repeat |= awaited  # these may need models themselves


def find_repeated(project, training):
    """Return a finished training that this one repeats without an excuse; None if there is none."""
    for earlier in [*project.results, *(project.last[run] for run in sorted(project.without_record))]:
        is_same = (earlier.setting, earlier.epoch) == (training.setting, training.epoch)
        if is_same and not find_excuse(project, earlier, training):
            return earlier
    return None


def find_excuse(project, earlier, training):
    """Return why the values and the seed of a finished training may train again; nothing if they may not.

    Another id, variant, list of metrics or `answer` is no excuse, and neither is a monitor that only selects.
    """
    if not project.awaiting_repeat.isdisjoint({earlier.run, training.run}):
        return "it has lost a file that the study needs"
    if earlier.start != training.start:
        return "it starts from another model"
    if earlier.version != training.version or earlier.is_mixed:
        return "the code has changed, as for --outdated"
    return _find_excuse_of_rule(project, earlier, training) if training.order.rule else ""


def _find_excuse_of_rule(project, earlier, training):
    if earlier.order.rule.steered_by != training.order.rule.steered_by:
        return "the monitor steers the training"
    rules = [training.order.rule, *(file.rule for file in project.files_in_force)]
    if any(earlier.order.lacks(rule.monitor) and not training.order.lacks(rule.monitor) for rule in rules):
        return "the record lacks the monitor"
    if earlier.has_other_evaluations != training.has_other_evaluations and any(rule.answer == "best" for rule in rules):
        return "the record lacks the evaluations among which the best is selected"
    return ""
