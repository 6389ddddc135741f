"""A model with its optimizer and its batches: what all sides have in common."""

import json
import math
from collections.abc import Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from experiments.methods.many_ranks.plan import Run
from experiments.methods.many_ranks.tasks import TASKS, RankBatchNorm, Splits
from structlearn import methods
from structlearn.methods.method import Setting
from structlearn.training.core import TrainingCore

WARMUP: Final = 0.1
EVALUATION_BATCH: Final = 256


def _float_state(model: nn.Module) -> dict[str, Tensor]:
    return {name: tensor for name, tensor in model.state_dict().items() if tensor.is_floating_point()}


class Learner:
    """Trains on the batches of the given ranks. A rank has the same sequence of batches on every side."""

    def __init__(self, run: Run, splits: Splits, ranks: Sequence[int]) -> None:
        self._run, self._splits, self.task = run, splits, TASKS[run.task]
        self._generators = [torch.Generator().manual_seed(100_000 * (run.seed + 1) + rank) for rank in ranks]
        torch.manual_seed(run.seed)
        self.model = self.task.model()
        for layer in self.model.modules():
            if isinstance(layer, RankBatchNorm):
                layer.ranks = len(ranks)
        self.parameters = list(self.model.parameters())
        chosen = []
        if self.task.optimizer == "auto":
            chosen = [methods.auto(lr_scale=run.rate)]
            self.optimizer = chosen[0].optimizer(self.parameters)
        elif self.task.optimizer == "sgd":
            self.optimizer = torch.optim.SGD(self.parameters, run.rate, momentum=0.9, weight_decay=1e-4, fused=True)
        else:
            self.optimizer = torch.optim.AdamW(self.parameters, run.rate, betas=(0.9, 0.99), fused=True)
        self.core = TrainingCore(self.model, chosen, Setting())
        self.core.begin(self.optimizer)
        self.core.rate_control.watch_first_step()

    def backward(self) -> None:
        """Compute the gradient of the next batch."""
        inputs, targets = self._splits["train"]
        size = (self.task.batch_size,)
        batch = torch.cat([torch.randint(len(inputs), size, generator=generator) for generator in self._generators])
        for parameter in self.parameters:
            parameter.grad = None
        logits = self.model(inputs.index_select(0, batch))
        functional.cross_entropy(logits, targets.index_select(0, batch).view(-1)).backward()

    def step(self, global_step: int) -> None:
        """Take the optimizer's step. Except for `auto`, the rate has a warm-up and a cosine decay."""
        if self.task.optimizer != "auto":
            progress = min(1.0, (global_step + 0.5) / self._run.steps)
            factor = min(1.0, progress / WARMUP) * (1 + math.cos(math.pi * progress)) / 2
            self.optimizer.param_groups[0]["lr"] = self._run.rate * factor
        self.optimizer.step()

    def snapshot(self) -> Tensor:
        """Return this rank's weights, or the average that `auto` keeps of them, and its BatchNorm statistics."""
        leads = {} if self.core.average is None else self.core.average.leads()
        return parameters_to_vector(tensor - leads.get(name, 0) for name, tensor in _float_state(self.model).items())

    def finish(self) -> Tensor:
        """Return a snapshot of the model that a run would evaluate. It ends the training. Collective."""
        if self.core.average is None:
            with self.core.replicas.consensus():
                return self.snapshot()
        self.core.average.finalize(self.model)
        self.core.replicas.merge_averages()
        return parameters_to_vector(_float_state(self.model).values())

    def scores(self, final: Tensor, snapshots: dict[int, Tensor]) -> dict[str, Any]:
        """Return the columns of scores, given the result and the snapshots by their times."""
        test_loss, test_accuracy = self._evaluate(final, "test")
        curve = [(time, *self._evaluate(snapshot, "test")) for time, snapshot in snapshots.items()]
        return {
            "valid_loss": self._evaluate(final, "valid")[0],
            "test_loss": test_loss,
            "test_accuracy": test_accuracy,
            "curve": json.dumps(curve),
        }

    @torch.no_grad()
    def _evaluate(self, snapshot: Tensor, part: str) -> tuple[float, float]:
        model = self.task.model().eval()
        state = _float_state(model)
        vector_to_parameters(snapshot, state.values())
        model.load_state_dict(model.state_dict() | state)
        inputs, targets = self._splits[part]
        logits = torch.cat([model(batch) for batch in inputs.split(EVALUATION_BATCH)])
        loss = functional.cross_entropy(logits, targets.view(-1)).nan_to_num(math.inf, math.inf)
        accuracy = 100 * (logits.argmax(1) == targets.view(-1)).float().mean()
        return round(float(loss), 4), round(float(accuracy), 2)
