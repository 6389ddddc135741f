"""The side of Torch-Pruning, with the glue that it needs for these two models."""

import copy
from functools import partial
from typing import Any, Final, NamedTuple

from sides import Trained, Training, train_with_teacher
from tasks import arguments, batches, task_loss
from torch import Tensor, nn

TIMINGS: Final = {"gradual": (0.08, 0.16, 0.24, 0.32, 0.4), "once": (0.0,)}
"""The fractions of the steps after which it cuts. The gradual cuts span the same steps as those of `budget`."""
RATIO_STEPS: Final = 200
"""The pruning ratio is a multiple of one over this."""
TAYLOR_BATCHES: Final = 10
"""The batches whose gradients give the Taylor importance, shared among the cuts."""


class Projected(NamedTuple):
    """Queries, keys and values, in place of the one tensor that GPT-2's attention splits."""

    parts: list[Tensor]

    def split(self, *_: Any, **__: Any) -> list[Tensor]:
        """Return the three."""
        return self.parts


class Projections(nn.ModuleList):
    """Three linear layers in place of GPT-2's fused projection."""

    def forward(self, inputs: Tensor) -> Projected:
        """Return the outputs of each."""
        return Projected([each(inputs) for each in self])


def _linear(weight: Tensor, bias: Tensor) -> nn.Linear:
    """Return the linear layer for the weights of a `Conv1D`, which Torch-Pruning does not know."""
    layer = nn.Linear(*weight.shape, device="meta")
    layer.weight, layer.bias = nn.Parameter(weight.detach().T.contiguous()), nn.Parameter(bias.detach().clone())
    return layer


class Layers(NamedTuple):
    """What Torch-Pruning must be told about a model."""

    projections: list[nn.Module]
    """The layers whose outputs are heads."""
    output: nn.Module
    of_width: nn.Module
    """A layer whose outputs have the model's width."""


def _layers_of_bert(model: Any) -> Layers:
    layers = model.bert.encoder.layer
    projections = [getattr(each.attention.self, name) for each in layers for name in ("query", "key", "value")]
    return Layers(projections, model.classifier, layers[0].output.dense)


def _convert_gpt2(model: Any) -> Layers:
    """Express GPT-2 with linear layers. It computes the same."""
    blocks = model.transformer.h
    for block in blocks:
        fused = block.attn.c_attn
        block.attn.c_attn = Projections(map(_linear, fused.weight.chunk(3, 1), fused.bias.chunk(3), strict=True))
        for name in ("attn.c_proj", "mlp.c_fc", "mlp.c_proj"):
            block.set_submodule(name, _linear(block.get_submodule(name).weight, block.get_submodule(name).bias))
    return Layers([each for block in blocks for each in block.attn.c_attn], model.lm_head, blocks[0].mlp.c_proj)


def train_with_torch_pruning(training: Training, budget: float, importance: str, units: str, timing: str) -> Trained:
    """Train, and remove heads and hidden units by isomorphic pruning, which it recommends for transformers.

    Args:
        training: The training.
        budget: The fraction of the FLOPs to keep.
        importance: "magnitude" or "taylor".
        units: "width" also prunes the width; "inner" does not.
        timing: One of `TIMINGS`.
    """
    import torch_pruning as tp

    task, model, shares = training.task, copy.deepcopy(training.full), TIMINGS[timing]
    layers = _convert_gpt2(model) if task.is_language_model else _layers_of_bert(model)
    criteria = {"magnitude": tp.importance.GroupMagnitudeImportance, "taylor": tp.importance.GroupTaylorImportance}
    pruner = tp.pruner.BasePruner(
        model, training.example, criteria[importance](), output_transform=lambda outputs: outputs.logits,
        global_pruning=True, isomorphic=True, pruning_ratio=1.0, head_pruning_ratio=1.0, iterative_steps=RATIO_STEPS,
        num_heads=dict.fromkeys(layers.projections, model.config.num_attention_heads), prune_num_heads=True,
        prune_head_dims=False, ignored_layers=[layers.output, *[layers.of_width] * (units == "inner")],
    )  # fmt: skip
    full = training.flops(model)

    def cut(number: int) -> int:
        """Raise the ratio until the FLOPs are met, in steps that are too small to go far below them."""
        count = TAYLOR_BATCHES // len(shares) * (importance == "taylor")
        for tokens, targets in batches(training.samples, task.batch_size, count, 1000 + 10 * training.seed + number):
            task_loss(model(**arguments(task, tokens)).logits, targets).backward()
        flops, limit = training.flops(model), full * budget ** ((number + 1) / len(shares))
        spent = 3 * count * flops
        while flops > limit:
            pruner.current_step += int(RATIO_STEPS * (flops - limit) / full / (2 if units == "width" else 1.1))
            heads = sum(pruner.num_heads.values()) // 3
            wanted = int(pruner.initial_total_heads * (1 - pruner.per_step_head_pruning_ratio[pruner.current_step + 1]))
            pruner.prune_num_heads = heads > wanted  # version 1.6.1 fails in a step that is to remove no head
            pruner.step()
            flops = training.flops(model)
        if task.is_language_model:  # both have lost the same columns
            model.lm_head.weight = model.transformer.wte.weight
        model.zero_grad()
        return spent

    cuts = {round(share * training.steps): partial(cut, number) for number, share in enumerate(shares)}
    return train_with_teacher(training, model, cuts)
