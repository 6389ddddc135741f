"""`TargetPruner`: takes a method with a penalty to a given size, by steering the penalty's strength.

A feedback controller sets the strength, so that the model shrinks to that size in time.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict
from functools import cached_property
from math import inf, log
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from structlearn.budget.allocation import PREFERRED_MULTIPLE
from structlearn.budget.cost_model import widths_of
from structlearn.budget.cut_schedule import MIN_INTERVAL, CutSchedule
from structlearn.budget.importance import MEMORY, TaylorImportance
from structlearn.budget.size_limit import SizeLimit, keep_best
from structlearn.budget.step_pruner import StepPruner
from structlearn.migrations.method_states import upgrade_target_state
from structlearn.penalties.penalty import existing_gradients
from structlearn.pruning import Verdict
from structlearn.pruning.cut_decision import Decision, absorption_shifts
from structlearn.pruning.pruner import StrengthPruner
from structlearn.structure import Cut, Plan
from structlearn.torch_utils.example_inputs import Example
from structlearn.torch_utils.reductions import upcast

PENALTY_SHARE: Final = 0.5
"""The fraction of the steps after which the size is reached by default. A penalty needs time to take effect."""
EVEN_UPDATES: Final = 40
"""The number of evenly spaced updates, if there are enough steps."""
RANGE: Final = 1e3
"""The factor by which half of the updates together can raise the strength."""
MAX_DECREASE: Final = 4.0
"""One update divides the strength by at most this, or by the factor by which it can raise it."""
MAX_FADING: Final = 4.0
"""The summed scores of a set may fall as fast as this power of the remaining steps. Scores fall long before any unit is
negligible, so this keeps all of them from collapsing at once."""
LEAD: Final = 1.5
"""The controller asks for this times the rate that would just suffice, because the last units are the hardest."""
FORCED_SHARE: Final = 0.5
"""In this last fraction of the pruning steps, a model that is far behind is cut whatever its scores are."""
NEGLIGIBLE: Final = 0.1
"""A unit is negligible if its score is below this fraction of the mean of the others in its set. With subgradients,
and so with Adam, scores hover above a method's threshold."""
MEASURE_EVERY: Final = 2
"""Steps between two measurements of the gradient's norm."""
NOTABLY_FORCED: Final = 1.5
"""The user is told if forced cuts have divided the size by more than this."""


class SteeringSchedule(CutSchedule):
    """Evenly spaced updates of the strength, and more at the start, before a strength that is too high does harm."""

    @cached_property
    def cuts(self) -> list[int]:
        """The steps after which the strength is updated and units may be removed."""
        count = max(1, min(EVEN_UPDATES, self.until_step // MIN_INTERVAL))
        even = [round(self.until_step * number / count) for number in range(1, count + 1)]
        return [2**power for power in range(even[0].bit_length() - 1)] + even


class Reading(NamedTuple):
    """What the controller sees of the model at one update, as plain data."""

    step: int
    excess: float
    """The size without the negligible units, over the target."""
    totals: list[float]
    """For each set, the sum of its units' scores."""


def strength_factor(before: Reading, now: Reading, schedule: CutSchedule) -> float:
    """Return the factor on the strength: above 1 if the model shrinks too slowly to reach its size, else below.

    The controller compares rates and not sizes, because units keep shrinking for a while after the strength has fallen.

    Args:
        before: The reading of the last update.
        now: The present one, before the last step of the schedule and with an excess above 1.
        schedule: The updates.
    """
    if now.step <= before.step:  # a resumed run has fewer steps in an epoch
        return 1.0
    elapsed = (now.step - before.step) / (schedule.until_step - now.step)
    shrinking = log(before.excess / now.excess) / (LEAD * elapsed * log(now.excess))
    totals = zip(before.totals, now.totals, strict=True)
    fading = max((log(old / new) for old, new in totals if old > 0 and new > 0), default=0.0) / (elapsed * MAX_FADING)
    most = float(RANGE ** (2 / len(schedule.cuts)))
    by_size = float(most ** min(1.0, max(-1.0, 1 - shrinking)))
    return min(by_size, 1 / min(fading, max(most, MAX_DECREASE))) if fading > 0 else by_size


def allowed_excess(initial: float, step: int, schedule: CutSchedule) -> float:
    """Return the largest size after a step, over the target. Many small forced cuts do less harm than a last big one.

    Args:
        initial: The size of the uncut model, over the target.
        step: The step.
        schedule: The updates.
    """
    return float(initial ** ((1 - step / schedule.until_step) / FORCED_SHARE))


class TargetPruner(StepPruner):
    """Runs a method's penalty until the model has a given size, and steers its strength to get there in time.

    At each step of the schedule, the units that the penalty has made negligible are removed, and the strength is
    updated (:func:`strength_factor`). A model that is far behind also loses its units with the
    lowest scores. Once the units that are not negligible fit the size, or time is up, a last cut meets it. Fine-tuning
    follows, without the penalty.

    Args:
        method: The method's pruner; its strength is the initial one. It stays in its phase "pruning".
        limit: One size, for the method's structure.
        schedule: Its `until_step` is the step of the last cut, at the latest.
        multiple: Widths before the last cut are multiples of this; None: of 8.
        samples: Returns typical inputs, on which biases absorb the constant contribution of removed units. None: that
            contribution is lost.
        pretrained: Whether the scores were formed without the penalty. They then say little about the units that it has
            not made negligible: a large BatchNorm scale may belong to a unit that is hardly ever active. So those units
            are ranked by their Taylor importance.
    """

    def __init__(
        self,
        method: StrengthPruner,
        limit: SizeLimit,
        schedule: CutSchedule,
        *,
        multiple: int | None = None,
        samples: Callable[[], Example] | None = None,
        pretrained: bool = False,
    ) -> None:
        super().__init__(limit, SteeringSchedule(**asdict(schedule)))
        self.method, self._multiple, self._samples = method, multiple or PREFERRED_MULTIPLE, samples
        method.is_steered = True
        self.reading: Reading | None = None
        """What the last update has seen."""
        self.forced = 1.0
        """The factor by which the size fell through the removal of units that were not negligible."""
        self._penalized = list(self._penalty_gradients())
        self._gathered = torch.zeros(2, device=next(self.structure.model.parameters()).device)
        """This rank's sum of the norms of the loss's gradient since the last update, and their number."""
        self._taylor = TaylorImportance(self.structure) if pretrained else None

    @property
    def strength(self) -> float:
        """The strength of the penalty in the coming step; 0 in fine-tuning."""
        return self.method.strength if self.is_approaching else 0.0

    def size_warning(self) -> str:
        """Say so if much of the way to the size was not the penalty's work."""
        if self.forced <= NOTABLY_FORCED:
            return ""
        return (
            f"the penalty was too slow for the target: the units that it left were {self.forced:.2g} times the size, "
            f"and those with the lowest scores were removed; give it more steps (target.until_step), or use the "
            f"method budget"
        )

    def before_step(self) -> None:
        """Measure the loss's gradient, and add the penalty's."""
        if not self.is_approaching:
            return
        if self.steps % MEASURE_EVERY == 0 and (gradients := existing_gradients(self._penalized)):
            norm = _norm(gradients).to(self._gathered)
            self._gathered += torch.stack([norm, norm.isfinite()]).nan_to_num_(0.0, 0.0)
        if self._taylor is not None:
            self._taylor.gather(self.steps, self.schedule)
        self.method.before_step()

    def after_step(self, optimizer: Optimizer) -> None:
        """Let the method take its proximal step or update its statistics, and count the step."""
        if self.is_approaching:
            self.method.share = self.share
            self.method.after_step(optimizer)
        super().after_step(optimizer)

    def statistics(self) -> Tensor:
        """Return this rank's sum of gradient norms since the last update, their number, and any Taylor importance."""
        return (
            self._gathered
            if self._taylor is None
            else torch.cat([self._gathered, self._taylor.gathered.to(self._gathered)])
        )

    def importance(self, statistics: Tensor) -> dict[str, Tensor]:
        """Return each unit's share of its set's squared scores, since the scores of two sets cannot be compared."""
        return self._importance(self.method.verdicts(), statistics)

    def _importance(self, verdicts: Mapping[str, Verdict], statistics: Tensor) -> dict[str, Tensor]:
        found = {}
        for name, (score, goes) in verdicts.items():
            if not (score > 0).any() and not goes.any():  # the method does not judge this set: it has no BatchNorm, say
                score = (self.structure.norms("out")[name] * self.structure.norms("in")[name]).cpu()  # noqa: PLW2901
            squares = torch.where(score < 0, score.max(), score).double().square()
            found[name] = (squares / squares.sum()).nan_to_num(0.0)
        if self._taylor is not None:
            for name, taylor in self._taylor.by_set(statistics[2:]).items():
                found[name] = taylor * (found[name].cpu() * len(taylor) / NEGLIGIBLE**2).clamp_max(1)
        return found

    def propose(self, step: int, statistics: Tensor) -> dict[str, Any]:
        """Decide on the cut and the next strength, without changing anything. Return them as plain data."""
        verdicts, limit = self.method.verdicts(), self.limit.limits[0]
        importance, left = self._importance(verdicts, statistics), len(self.schedule.cuts_after(0, step))
        widths = widths_of(self.structure)
        needed = np.array([_count_needed(each) for each in verdicts.values()])
        needed = np.where([name in self.structure.protected for name in verdicts], widths, needed)
        measure = self.limit.measure
        scale = measure.rough_size_after(Plan()) / measure.estimate(widths) / limit
        excess = scale * measure.estimate(needed)
        reading = Reading(
            step, excess, [float(each.score.clamp_min(0).sum().nan_to_num()) for each in verdicts.values()]
        )
        reached, strength = excess <= 1 or not left, self.method.strength
        if reached:
            plan, remaining = self.limit.plan(importance, limit), min(1.0, excess)
        else:
            if self.reading is not None:
                strength *= strength_factor(self.reading, reading, self.schedule)
            strength = min(strength, self._highest_strength(statistics))
            multiples = self.limit.shapes.multiples(self._multiple)
            plan = keep_best(importance, np.minimum(widths, -(-needed // multiples) * multiples))
            if excess > (allowed := allowed_excess(measure.full / limit, step, self.schedule)):
                plan = self.limit.plan(importance, limit, via=limit * allowed)
            kept = [len(plan.keep.get(name, each)) for name, each in importance.items()]
            remaining = scale * measure.estimate(np.minimum(needed, kept))
        return {
            "decision": self._decision(plan, importance).as_dict(),
            "step": step,
            "reached": int(reached),
            "strength": strength,
            "reading": list(reading._replace(excess=remaining)),
            "forced": self.forced * excess / remaining,
        }

    def _decision(self, plan: Plan, importance: Mapping[str, Tensor]) -> Decision:
        """Add the method's order of the units, and the shifts of the biases."""
        if self.method.sorts:
            orders = {
                name: scores.argsort(descending=True, stable=True).tolist()
                for name, scores in importance.items()
                if name not in self.structure.protected
            }
            kept = {name: tuple(order[: len(plan.keep.get(name, order))]) for name, order in orders.items()}
            plan = Plan({name: units for name, units in kept.items() if units != tuple(range(len(orders[name])))})
        if plan and self._samples is not None:
            return Decision(plan, absorption_shifts(self.structure, plan, self._samples()))
        return Decision(plan)

    def _highest_strength(self, statistics: Tensor) -> float:
        total, count = statistics[:2].tolist()
        pull = float(_norm(self._penalty_gradients().values())) if total else 0.0
        return self.method.max_pressure * total / count / pull if pull else inf

    @torch.enable_grad()
    def _penalty_gradients(self) -> dict[Tensor, Tensor]:
        """Return the gradient of the penalty at the strength 1, for each parameter that it depends on."""
        value = self.method.unit_penalty().value()
        trained = [each for each in self.structure.model.parameters() if each.requires_grad]
        if not value.requires_grad:
            raise ValueError("the parameters that its penalty acts on are frozen; let them be trained, or use budget")
        gradients = torch.autograd.grad(value, trained, allow_unused=True)
        return {each: gradient for each, gradient in zip(trained, gradients, strict=True) if gradient is not None}

    def accept(self, proposal: dict[str, Any]) -> Decision:
        """Take rank 0's strength, advance the schedule, and return the cut."""
        self.method.strength, self.reading = proposal["strength"], Reading(*proposal["reading"])
        self.forced = proposal["forced"]
        self._gathered.zero_()
        if self._taylor is not None:
            self._taylor.gathered *= MEMORY
        return super().accept(proposal)

    def skip_to(self, reached: int, last_cut: int, strength: float) -> None:
        """Advance the schedule past a proposal that this rank has missed, and take its strength."""
        super().skip_to(reached, last_cut, strength)
        self.method.strength = strength

    def _after_cut(self, cut: Cut) -> None:
        if self._taylor is not None:
            self._taylor.follow(cut.plan)

    def state_dict(self) -> dict[str, Any]:
        """Return the state, with the strength and this rank's measurements."""
        state = super().state_dict()
        state["local"]["gradient_norms"] = self._gathered.clone()
        if self._taylor is not None:
            state["local"]["importance"] = self._taylor.gathered.clone()
        steering = {"strength": self.method.strength, "reading": list(self.reading or ()), "forced": self.forced}
        return {**state, **steering, **self.method.rule_state(), "pretrained": self._taylor is not None}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`; the model must already have the shape that it had then."""
        state = upgrade_target_state(state, len(self.structure.widths))
        super().load_state_dict(state)
        self.schedule = SteeringSchedule(**state["schedule"])
        self.method.strength, self.reading = state["strength"], Reading(*state["reading"]) if state["reading"] else None
        self.forced = state["forced"]
        self.method.load_rule_state(state)
        self._gathered.copy_(state["local"]["gradient_norms"])
        # A resumed training may be built with random weights.
        self._taylor = TaylorImportance(self.structure) if state["pretrained"] else None
        if self._taylor is not None and "importance" in state["local"]:
            self._taylor.load(state["local"]["importance"])


def _count_needed(verdict: Verdict) -> int:
    """Return the number of a set's units that the method does not remove and that are not negligible; at least 1."""
    scores = verdict.score[~verdict.goes].double()
    unjudged, scores = int((scores < 0).sum()), scores[scores >= 0]
    while (negligible := scores < NEGLIGIBLE * scores.mean()).any():
        scores = scores[~negligible]
    return max(1, unjudged + len(scores))


def _norm(tensors: Iterable[Tensor]) -> Tensor:
    norms = [torch.linalg.vector_norm(upcast(each.to_dense())) for each in tensors]
    norm: Tensor = torch.linalg.vector_norm(torch.stack(norms))
    return norm
