"""The classes of the old rules, by number."""

from typing import Final

from structlearn._compat.auto.by_loss import LossRule
from structlearn._compat.auto.by_model import ModelRule
from structlearn.schedule_free.rules.base import Rule

OLD_RULES: Final[dict[int, type[Rule]]] = {1: LossRule, 2: ModelRule}
