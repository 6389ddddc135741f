"""The base class of methods that bring their own optimizer."""

from typing import TYPE_CHECKING, Any, Literal

from structlearn.methods.facts import Context, OptionProblems
from structlearn.methods.method import Method
from structlearn.methods.options import initial_decay

if TYPE_CHECKING:
    from collections.abc import Iterable

    from torch import nn
    from torch.optim import Optimizer


class OptimizerMethod(Method, is_base=True):
    """A method that creates the optimizer. A new one is a single file, inside this package or outside it.

    Its fields are its options. It implements :meth:`optimizer`, and declares those of the
    :class:`~structlearn.methods.facts.MethodFacts` that differ, from which follows what it can be combined with. If it
    needs a hook, for instance to provide an average of the weights, `act` returns that::

        @section
        class averaged_sgd(OptimizerMethod):
            lr: Positive = 0.1

            averages_weights = True
            can_reset = False

            def optimizer(self, parameters):
                return AveragedSGD(parameters, lr=self.lr)

            def act(self, model, setting):
                return AverageOfSGD(model)

    Use it as ``prepare(model, averaged_sgd(lr=0.2))``, or in a run as
    ``optimizer: {name: "my_module:averaged_sgd", lr: 0.2}``. Only ranks import that module, so its facts are those of
    the method in ``training.methods``, not of the configuration's section. For a name without a module, add a section
    to ``hpc/config/sections/optimizer.py``.
    """

    key = "optimizer"
    has_own_optimizer = True
    last = True  # it sees the gradients after penalties and masks
    decay: Literal["all", "weights"] = "all"
    """Parameters that weight decay acts on. A subclass may declare it as an option."""

    def optimizer(self, parameters: "Iterable[Any]") -> "Optimizer":
        """Return the optimizer for parameters or parameter groups."""
        raise NotImplementedError

    def optimizer_class(self) -> "type[Optimizer]":
        """Return the class that the method's hook relies on. ``run.begin`` refuses an optimizer of another class."""
        from torch.optim import Optimizer

        return Optimizer

    def build(self, model: "nn.Module", groups: "Iterable[Any]", seed: int | None, rank: int = 0) -> "Optimizer":
        """Return the optimizer, for `prepare` and for a run. Override this if it needs more than the parameters.

        Args:
            model: The model, after all methods have converted it.
            groups: Its trained parameters, in groups.
            seed: The training's seed; None: random numbers come from torch's global generator.
            rank: The rank in a run.
        """
        return self.optimizer(groups)


def find_optimizer_method(methods: "Iterable[object]") -> OptimizerMethod | None:
    """Return the method that creates the optimizer; None if there is none."""
    return next((method for method in methods if isinstance(method, OptimizerMethod)), None)


def mark_auto_decay(optimizer: "Optimizer", weight_decay: object) -> None:
    """If a new optimizer's `weight_decay` option is `auto`, set `auto_decay` in the groups that have taken it."""
    if isinstance(weight_decay, str) and weight_decay == "auto":
        for group in optimizer.param_groups:
            group["auto_decay"] = group.get("weight_decay") == initial_decay(weight_decay)


def nesterov_problems(sgd: Any, context: Context) -> OptionProblems:
    """Refuse the option `nesterov` without a `momentum`."""
    if sgd.nesterov and not sgd.momentum:
        yield "nesterov", f"true needs {context.option(sgd, 'momentum')} above 0"
