"""Compare forms of Alrao, and `auto` with a rate for every unit, on development tasks. It skips what is done."""

from __future__ import annotations

import argparse
from itertools import product
from pathlib import Path
from typing import Final

import torch
from run import set_up, train_with_method
from tasks import DEVELOPMENT, evaluate
from torch import Tensor, nn
from torch.nn.utils import parametrize

from structlearn import methods
from structlearn.analysis.resumable_csv import ResumableCsv

INTERVALS: Final = ((1e-5, 1e-1), (1e-4, 3e-2), (1e-3, 1e-2))
PER_UNIT: Final = "auto per unit"
VARIANTS: Final = {
    "alrao": methods.alrao(),
    **{f"alrao_adam {low:g} to {high:g}": methods.alrao_adam(lr_min=low, lr_max=high) for low, high in INTERVALS},
    PER_UNIT: methods.auto(rule=1),
}
COLUMNS: Final = ("task", "variant", "seed", "loss", "accuracy", "chosen_lr")


class ScaledRows(nn.Module):
    """Stores each row of a parameter divided by a factor. Adam's step for the row is then that many times longer."""

    def __init__(self, factors: Tensor) -> None:
        super().__init__()
        self.factors = factors

    def forward(self, stored: Tensor) -> Tensor:
        """Return the parameter."""
        return stored * self.factors

    def right_inverse(self, parameter: Tensor) -> Tensor:
        """Return what is stored for a parameter."""
        return parameter / self.factors


def add_unit_factors(model: nn.Module) -> None:
    """Give each hidden unit of the linear and attention layers a factor on its rate, log-uniform from 0.1 to 10."""
    for name, layer in list(model.named_modules()):
        if name != "head" and isinstance(layer, nn.Linear | nn.MultiheadAttention):
            prefix = "" if isinstance(layer, nn.Linear) else "in_proj_"
            factors = 10 ** torch.empty(len(getattr(layer, f"{prefix}bias"))).uniform_(-1, 1)
            parametrize.register_parametrization(layer, f"{prefix}weight", ScaledRows(factors[:, None]))
            parametrize.register_parametrization(layer, f"{prefix}bias", ScaledRows(factors))


def main() -> None:
    """Run what is missing."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results")
    parser.add_argument("--tasks", nargs="+", choices=DEVELOPMENT, default=["mlp", "table", "gpt"])
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=list(VARIANTS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    options = parser.parse_args()
    table = ResumableCsv(options.results / "alrao.csv", COLUMNS, COLUMNS[:3])
    for seed, variant, name in product(options.seeds, options.variants, options.tasks):
        if table.has(name, variant, seed):
            continue
        task = DEVELOPMENT[name]
        model, samples = set_up(task, options.data, seed)
        trained = None
        if variant == PER_UNIT:
            add_unit_factors(model)
            trained = False  # rows of such different sizes can pass for pretrained ones
        model, chosen_lr = train_with_method(VARIANTS[variant], task, model, samples, seed, trained=trained)
        row = (name, variant, seed, *evaluate(task, model, samples), chosen_lr)
        table.append(dict(zip(COLUMNS, row, strict=True)))
        print(*row, flush=True)


if __name__ == "__main__":
    main()
