"""The `shrinknets` method: structured pruning with learned switches."""

from typing import TYPE_CHECKING, Annotated, Literal

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.sizes import UnitKind
from structlearn.arguments.used_values import IfNull
from structlearn.methods.facts import Context, OptionProblems
from structlearn.methods.method import Setting
from structlearn.methods.options import Fraction, NonNegative, OneOrTwo, Positive, section
from structlearn.methods.unit_pruning import UnitPruning, units_field

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from torch import nn
    from torch.optim import Optimizer

    from structlearn.pruning.pruner import StrengthPruner
    from structlearn.structure import Structure


@section
class shrinknets(UnitPruning):
    """ShrinkNets: multiply each unit by a learned switch with an L1 penalty, and remove it once its switch is off.

    Switches start at up to 1, so AdamW needs a rate near 0.01 to reach a `target`. In a transformer, each hidden unit
    and each head has a switch. The embedding width stays, because a switch on one term of a sum turns nothing off.
    Heads stay too if the model computes their size from the width.
    """

    name: Literal["shrinknets"] = "shrinknets"
    units: Annotated[tuple[UnitKind, ...], *units_field("channels", "heads")] = ("channels", "heads")
    strength: NonNegative = 3e-3
    """Factor of the switches' absolute values in the loss of a mini-batch."""
    weight_strength: Positive = 1e-4
    """Factor of the penalty on all other parameters; without this penalty the loss has no minimum. Leave
    ``optimizer.weight_decay`` at 0: it would act on the switches, too."""
    power: OneOrTwo = defaults.SHRINKNETS_POWER
    """Penalty on all other parameters: the sum of absolute values (1) or of squares (2)."""
    rule: Literal["threshold", "sign_change", "sign_variance"] = defaults.SHRINKNETS_RULE
    """A switch is off once it is close to 0 (threshold), once it changes its sign (sign_change), or once the running
    variance of its sign is above 0.5 (sign_variance)."""
    threshold: Annotated[Positive | None, IfNull(reason="it is for the rule threshold")] = None
    """With `rule: threshold`, a switch is off when its absolute value is below this; null: 0.001."""
    gamma: Annotated[Fraction | None, IfNull(reason="it is for the rule sign_variance")] = None
    """With `rule: sign_variance`, the decay rate of the running averages of the sign; null: 0.99."""
    init: Literal["positive", "uniform", "normal"] = defaults.SHRINKNETS_INIT
    """Distribution from which switches are drawn at the start: U(0, 1], U(-1, 1) or N(0, 1)."""

    undecayed = "the switches"
    decay_option = "weight_strength"

    @property
    def switch_threshold(self) -> float:
        """The option `threshold`, or its default."""
        return defaults.PRUNING_THRESHOLD if self.threshold is None else self.threshold

    @property
    def sign_memory(self) -> float:
        """The option `gamma`, or its default."""
        return defaults.SHRINKNETS_GAMMA if self.gamma is None else self.gamma

    @property
    def removes_vanished_units(self) -> bool:
        """Whether the rule is `threshold`. The others also turn off a switch that hovers around zero."""
        return self.rule == "threshold"

    def unused_options(self, trained: "Callable[[], bool]") -> "Iterator[tuple[str, str]]":
        """Yield `init` if no switches are drawn."""
        yield from super().unused_options(trained)
        if self.init != defaults.SHRINKNETS_INIT and trained():
            yield "init", "it has no effect on a trained model, whose switches start at 1; leave it out"

    def own_problems(self, context: Context) -> OptionProblems:
        """Also refuse the options of another `rule`."""
        yield from super().own_problems(context)
        for option, rule in (("threshold", "threshold"), ("gamma", "sign_variance")):
            if getattr(self, option) is not None and self.rule != rule:
                yield option, f"it is for the rule {rule}, not for {self.rule}; leave it out"

    def convert(self, model: "nn.Module", setting: Setting) -> "nn.Module":
        """Insert a switch after each unit."""
        from structlearn import shrinknets

        keep = setting.is_pretrained(model)
        model = shrinknets.adopt(model, setting.example, init=self.init, units=self.units)
        for each in model.modules() if keep else ():
            if isinstance(each, shrinknets.Switch):
                each.theta.data.fill_(1.0)
        return model

    def _pruner(self, structure: "Structure", setting: Setting, optimizer: "Optimizer") -> "StrengthPruner":
        from structlearn.shrinknets import ShrinkNets

        return ShrinkNets(
            structure, strength=self.strength, weight_strength=self.weight_strength, p=self.power, rule=self.rule,
            memory=self.sign_memory, threshold=self.switch_threshold, **self._phase_options(optimizer),
        )  # fmt: skip
