"""Checks that methods are compatible with each other, with the model and with the optimizer."""

from __future__ import annotations

import re
import warnings
from contextlib import contextmanager
from itertools import combinations
from typing import TYPE_CHECKING, Final

from torch.optim import LBFGS, SGD, Optimizer

from structlearn.alrao import Alrao, PerUnit
from structlearn.methods.alrao import AllRates
from structlearn.methods.bn_lasso import bn_lasso
from structlearn.methods.ema import ema
from structlearn.methods.exchange import ExchangeMethod
from structlearn.methods.method import Method, MissingArgumentError, Setting
from structlearn.methods.penalties import KinkedPenalty, bn_lasso_penalty
from structlearn.methods.schedule_free import ScheduleFreeMethod
from structlearn.methods.sparsity import Sparsity
from structlearn.methods.swa import swa
from structlearn.methods.unit_pruning import UnitRemoval
from structlearn.regularizers import Regularizer, Regularizers
from structlearn.schedule_free import ScheduleFreeAdamW

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from torch import nn


class IncompatibleMethodError(ValueError):
    """A method cannot be applied to a model.

    Args:
        method: The method.
        reason: The explanation for the user.
    """

    def __init__(self, method: Method, reason: str) -> None:
        super().__init__(f"{method.name} does not suit this model: {reason}")
        self.method, self.reason = method, reason


@contextmanager
def attribute_errors_to(method: Method, model: nn.Module | None = None) -> Iterator[None]:
    """Add the method's name to the errors raised in the block, and strip Alrao's prefix from layer names in them."""
    try:
        yield
    except MissingArgumentError as error:
        raise ValueError(f"{method.name}: {error}") from error
    except ValueError as error:
        reason = _ALRAO_PREFIX.sub("", str(error)) if isinstance(model, Alrao) else str(error)
        raise IncompatibleMethodError(method, reason) from error


_ALRAO_PREFIX: Final = re.compile(r"(?<![\w.])model\.(?=\w)")
"""Prefix of layer names in a model that Alrao has wrapped."""


def is_scaled(method: Method) -> bool:
    """Return whether a method inserts scaling layers, which are designed for the learning rate 1."""
    return getattr(method, "scaling", None) is not None


def check_methods(methods: Sequence[Method], *, criterion: bool) -> None:
    """Raise ValueError if methods are incompatible with each other."""
    for each in methods:
        if not isinstance(each, Method):
            given = f"the class {each.__name__}; call it, with its options" if isinstance(each, type) else repr(each)
            raise TypeError(f"prepare takes a model, then methods of structlearn.methods, got {given}")
    names = [each.name for each in methods if each.key != "penalties"]
    if repeated := next((name for name in names if names.count(name) > 1), None):
        raise ValueError(f"{repeated} is there twice; give it once")
    if sum(each.key == "penalties" and each.has_auto_strength for each in methods) > 1:
        raise ValueError('two penalties have strength="auto"; give one of them a number')
    exclusive: dict[str, list[Method]] = {
        "puts layers behind a scaling": [each for each in methods if is_scaled(each)],
        "decides which units go, and when pruning ends": [each for each in methods if isinstance(each, UnitRemoval)],
        "decides which weights and units go": [each for each in methods if isinstance(each, UnitRemoval | Sparsity)],
        "has an optimizer of its own": [each for each in methods if isinstance(each, AllRates | ScheduleFreeMethod)],
        "says how ranks share their weights": [each for each in methods if isinstance(each, ExchangeMethod)],
        "exports an average of the weights": [
            each for each in methods if isinstance(each, ema | swa | ScheduleFreeMethod)
        ],
    }
    for what, same in exclusive.items():
        if len(same) > 1:
            raise ValueError(f"each of {', '.join(each.name for each in same)} {what}; take one of them")
    if criterion and any(isinstance(each, AllRates) for each in methods):
        raise ValueError("alrao mixes the likelihoods of its output layers, so it has its own loss; give task instead")


def check_options(methods: Sequence[Method], model: nn.Module, setting: Setting) -> None:
    """Raise ValueError if options of a method contradict each other; warn of options that have no effect."""
    for each in methods:
        if isinstance(each, UnitRemoval) and each.size_target is not None:
            try:
                each.size_target.cut_schedule(setting.steps)
            except ValueError as error:
                raise ValueError(f"{each.name}: {error}") from None
        for option, reason in each.overridden_options():
            raise ValueError(f"{each.name}: {option}: {reason}")
        for option, reason in each.unused_options(lambda: setting.keeps(model)):
            warnings.warn(f"{each.name}: {option}: {reason}", stacklevel=3)


def methods_needing_optimizer(methods: Sequence[Method], regularizers: Regularizers) -> str:
    """Return the names of the methods that act in optimizer steps, or through ``run.loss``, which a step verifies."""
    acting = [
        each.name
        for each in methods
        if isinstance(each, UnitRemoval | Sparsity | AllRates | ExchangeMethod) or _overrides_any(each, Method, "act")
    ]
    return ", ".join(acting + regularizers_needing_loss(regularizers))


def regularizers_needing_loss(regularizers: Regularizers) -> list[str]:
    """Return the names of the regularizers that do not work with a loss that bypasses ``run.loss``."""
    return [
        type(regularizer).__name__
        for regularizer in regularizers.each
        if regularizer.is_automatic
        or (not regularizer.optional and _overrides_any(regularizer, Regularizer, "loss", "targets"))
    ]


def _overrides_any(instance: object, base: type, *names: str) -> bool:
    return any(getattr(type(instance), name) is not getattr(base, name) for name in names)


def check_optimizer(optimizer: Optimizer, model: nn.Module, methods: Sequence[Method]) -> None:
    """Raise ValueError if an optimizer lacks parameters of the model, or is incompatible with its methods."""
    if isinstance(optimizer, LBFGS):
        raise ValueError(  # noqa: TRY004
            "LBFGS computes the loss several times a step, which no method allows for; use SGD or Adam"
        )
    held = {id(each) for group in optimizer.param_groups for each in group["params"]}
    missing = [name for name, each in model.named_parameters() if each.requires_grad and id(each) not in held]
    if missing:
        raise ValueError(
            f"the optimizer does not train {len(missing)} of the model's parameters ({missing[0]}, ...); make it by "
            f"run.optimizer(...), or freeze them before"
        )
    if isinstance(model, Alrao) and not isinstance(optimizer, PerUnit):
        raise ValueError(  # noqa: TRY004  each alone is of the right type
            "alrao needs its own optimizer, with a rate for every unit; call run.optimizer()"
        )
    decays = any(group.get("weight_decay") for group in optimizer.param_groups)
    for each in methods:
        if isinstance(each, ScheduleFreeMethod) and not isinstance(optimizer, ScheduleFreeAdamW):
            raise ValueError(f"{each.name} has an optimizer of its own; call run.optimizer() without arguments")  # noqa: TRY004
        if each.undecayed and decays:
            raise ValueError(f"{each.name}: weight decay would act on {each.undecayed}, too; set weight_decay=0")
        if getattr(each, "proximal", None) and not isinstance(optimizer, SGD):
            raise ValueError(
                f"{each.name}: proximal steps are as long as the optimizer's, and those of {type(optimizer).__name__} "
                f"have another length for each unit or parameter; take torch.optim.SGD, or proximal=False"
            )
    _check_proximal([each for each in methods if _takes_proximal_steps(each, optimizer)])


def _takes_proximal_steps(method: Method, optimizer: Optimizer) -> bool:
    """Return whether a method takes proximal steps with this optimizer."""
    if isinstance(method, UnitRemoval):
        return method.shrinks(sgd=isinstance(optimizer, SGD))
    return isinstance(method, KinkedPenalty) and method.proximal


def _check_proximal(methods: Sequence[Method]) -> None:
    """Raise ValueError if two methods take proximal steps on the same weights."""
    for one, other in combinations(methods, 2):
        layers = [set(given) for each in (one, other) if isinstance(given := getattr(each, "factors", None), dict)]
        apart = len(layers) == 2 and layers[0].isdisjoint(layers[1])
        if _penalizes_scales(one) == _penalizes_scales(other) and not apart:
            raise ValueError(
                f"{one.name} and {other.name} both take proximal steps on the same weights, and one after the other "
                f"they are the step of neither; set proximal=False for one"
            )


def _penalizes_scales(method: Method) -> bool:
    """Return whether a penalty is on the scales of BatchNorms, and not on the weights of layers."""
    return isinstance(method, bn_lasso | bn_lasso_penalty)
