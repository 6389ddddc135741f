"""Pruning to a size budget, by cuts between training steps.

| module | question |
|---|---|
| ``cut_schedule.py`` | after which steps are units removed? |
| ``importance.py``, ``outgoing_weights.py`` | how much does the loss depend on each unit? |
| ``criterion_pruner.py`` | or: how does the user's function score each unit? |
| ``baseline_criteria.py`` | or: what is its norm, or a random score? |
| ``unit_scales.py`` | which units fade before they are cut? |
| ``cost_model.py`` | about how large is the model with given widths? |
| ``measures.py``, ``latency.py`` | how large is it really? |
| ``allocation.py`` | which widths keep the most importance at a given size? |
| ``shapes.py`` | which blocks go, and which widths must stay in proportion? |
| ``size_limit.py`` | which units stay, so that the measured size meets the budget? |
| ``target_pruner.py`` | how strong must a penalty be, for the model to shrink in time? |

:class:`StepPruner` ties these together for any criterion, and :class:`BudgetPruner` uses the importance.
:class:`TargetPruner` uses the penalty and the scores of another method.
"""

from structlearn.budget.cut_schedule import CutSchedule
from structlearn.budget.importance import BudgetPruner
from structlearn.budget.size_limit import SizeLimit
from structlearn.budget.step_pruner import StepPruner
from structlearn.budget.target_pruner import TargetPruner

__all__ = ["BudgetPruner", "CutSchedule", "SizeLimit", "StepPruner", "TargetPruner"]
