"""Whether something that has finished trains again. What changes the weights decides that, and no id of the product."""

from typing import NamedTuple

from tests.support.histories.product import Order

REPEAT = "run trains twice"
"""The kind of this fault."""


class Training(NamedTuple):
    """A run's way to an epoch, which is the last one or a rung. `run` is its id, and `version` that of the code."""

    run: str
    order: Order
    version: int
    epoch: int

    @property
    def setting(self):
        return self.order.setting


def find_repeated(project, training):
    """Return a finished training that this one repeats without an excuse; None if there is none."""
    for earlier in project.results:
        is_same = (earlier.setting, earlier.epoch) == (training.setting, training.epoch)
        if is_same and not find_excuse(project, earlier, training):
            return earlier
    return None


def find_excuse(project, earlier, training):
    """Return why the values and the seed of a finished training may train again; nothing if they may not.

    Another id, variant, list of metrics or `answer` is no excuse, and neither is a monitor that only selects.
    """
    if training.run in project.awaiting_repeat:
        return "its record was purged"
    if earlier.version != training.version:
        return "the code has changed, as for --outdated"
    if training.order.rule is None:
        return ""
    if earlier.order.rule.steered_by != training.order.rule.steered_by:
        return "the monitor steers the training"
    rules = [training.order.rule, *(file.rule for file in project.files_in_force)]
    if any(earlier.order.lacks(rule.monitor) and not training.order.lacks(rule.monitor) for rule in rules):
        return "the record lacks the monitor"
    return ""
