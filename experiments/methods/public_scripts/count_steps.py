"""Run a script, count its forward passes, and record each optimizer's tensors before every step.

Usage: python -m experiments.methods.public_scripts.count_steps RECORD.json MODEL_CLASS SCRIPT [ARGUMENTS].
"""

import json
import runpy
import sys
import zlib
from collections import defaultdict
from pathlib import Path
from typing import Any, TypedDict

import torch
from torch import Tensor, nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from experiments.methods.public_scripts.watch import mark_messages


class Step(TypedDict):
    """The number of an optimizer's weights, and checksums of them and of its state."""

    size: int
    weights: int
    state: int


class Record(TypedDict):
    """The calls of the model and its copies, and the steps of each optimizer."""

    passes: int
    optimizers: list[list[Step]]


def checksum(values: list[object]) -> int:
    """Return a checksum of the tensors among the values, which does not depend on their order."""
    return sum(zlib.crc32(value.detach().numpy().tobytes()) for value in values if isinstance(value, Tensor))


def main() -> None:
    _, out, model_class, *sys.argv = sys.argv
    passes = 0
    steps: dict[int, list[Step]] = defaultdict(list)

    def count_pass(module: nn.Module, _inputs: object) -> None:
        nonlocal passes
        if type(module).__name__ == model_class:
            passes += 1

    def record_step(optimizer: Optimizer) -> None:
        # Avoid state_dict(): its side effects are part of what is measured.
        weights = [weight for group in optimizer.param_groups for weight in group["params"] if weight.requires_grad]
        assert all(weight.isfinite().all() for weight in weights), "the weights are not finite"
        state = [value for weight in weights for value in optimizer.state.get(weight, {}).values()]
        size = sum(weight.numel() for weight in weights)
        steps[id(optimizer)].append(Step(size=size, weights=checksum(weights), state=checksum(state)))

    def before_step(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if len(args) == 1 or args[1] is None:
            record_step(optimizer)
            return None

        def closure() -> object:
            # skorch calls train() in its closure. Until then, the model may hold the averaged weights.
            loss = args[1]()
            record_step(optimizer)
            return loss

        return (args[0], closure), kwargs

    nn.modules.module.register_module_forward_pre_hook(count_pass)
    register_optimizer_step_pre_hook(before_step)
    mark_messages()
    torch.manual_seed(1)
    try:
        runpy.run_path(sys.argv[0], run_name="__main__")
    finally:
        Path(out).write_text(json.dumps(Record(passes=passes, optimizers=list(steps.values()))))


if __name__ == "__main__":
    main()
