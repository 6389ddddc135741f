"""Alrao, "all learning rates at once": units have random learning rates, so none is tuned (Wolinski 2020, chapter 2).

`Alrao` gives any model K output layers, mixed by the switch; `SGD` and `Adam` give each of its units its own learning
rate. :func:`adopt` does both::

    net, optimizer = adopt(net)
    net.loss(net(x), y).backward()
    optimizer.step()

:func:`narrow` finds, after training, which learning rates a layer can do without.
"""

from typing import Any, Final

from torch import nn

from structlearn.alrao.adam import Adam
from structlearn.alrao.heads import Heads
from structlearn.alrao.learning_rates import draw_rates, rate_grid
from structlearn.alrao.mixture_loss import Task
from structlearn.alrao.model_wrapper import Alrao
from structlearn.alrao.per_unit_optimizer import PerUnit
from structlearn.alrao.rate_pruning import Kept, narrow
from structlearn.alrao.sgd import SGD
from structlearn.alrao.switch_posterior import Switch
from structlearn.arguments.checks import check_choice

__all__ = [
    "OPTIMIZERS",
    "SGD",
    "Adam",
    "Alrao",
    "Heads",
    "Kept",
    "PerUnit",
    "Switch",
    "Task",
    "adopt",
    "draw_rates",
    "narrow",
    "rate_grid",
]

OPTIMIZERS: Final = {"sgd": SGD, "adam": Adam}


def adopt(model: nn.Module, *, optimizer: str = "sgd", **options: Any) -> tuple[Alrao, PerUnit]:
    """Wrap a model in :class:`Alrao`, and return it with its optimizer.

    Args:
        model: The model; it is changed in place, as described in :class:`Alrao`.
        optimizer: "sgd" or "adam".
        **options: Arguments of :class:`Alrao` (`task`, `heads`, `head`, `theta`, `per`, `same`, `rescue`) and of the
            optimizer (`lr_min`, `lr_max`, `momentum`, `weight_decay`, ...).
    """
    check_choice("optimizer", optimizer, OPTIMIZERS)
    wrapper_options = {
        key: options.pop(key) for key in ("task", "heads", "head", "theta", "per", "same", "rescue") if key in options
    }
    network = Alrao(model, **wrapper_options)
    return network, OPTIMIZERS[optimizer](network, **options)
