"""Let `auto` train weights as new ones if their run has hardly trained them."""

from dataclasses import replace
from typing import Any, Final

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.methods.final_model import STEPS_FROM_SCRATCH_KEY
from structlearn.hpc.methods.pretrained.load_weights import PretrainedWeights
from structlearn.methods.method import Method

MIN_PRETRAINING_STEPS: Final = 100
"""The fewest steps after which weights count as pretrained.

The points of accuracy that an MLP on MNIST gains by `pretrained: false`, as means of two seeds:

| steps of the source | 40 | 100 | 200 | 400 | 1,600 |
|---|--:|--:|--:|--:|--:|
| 300 more steps, on 25,000 new samples | 4.1 | 1.1 | 0.0 | -0.4 | -1.0 |
| 100 more steps, on 500 new samples | -0.4 | -1.7 | -1.7 | -2.0 | -2.8 |
"""


def optimizer_for_weights(config: Config, pretrained: PretrainedWeights | None) -> dict[str, Method]:
    """Return `auto` with ``pretrained=False``, by its key, if the run has left that open and the weights are such.

    A resumed run has auto's verdicts in its checkpoint.
    """
    optimizer = config.optimizer
    options: dict[str, Any] = optimizer.options_for_barely_trained()
    if pretrained is None or not options or not isinstance(optimizer, Method):
        return {}
    steps = (pretrained.about or {}).get(STEPS_FROM_SCRATCH_KEY, MIN_PRETRAINING_STEPS)
    return {"optimizer.name": replace(optimizer, **options)} if steps < MIN_PRETRAINING_STEPS else {}
