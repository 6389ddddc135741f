"""What gpu.py times: the models, their random data, and a run's keys for each method and exchange."""

from copy import deepcopy
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from structlearn import models
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.overrides import set_dotted_key
from structlearn.hpc.config.run_config import Config

Keys = dict[str, Any]
Splits = dict[str, tuple[Tensor, Tensor]]
HELD_OUT = 4
BASELINE = "baseline"
REPEATED_BASELINE = "baseline, again"


def with_defaults(key: str, *names: str) -> dict[str, Keys]:
    return {name: {key: {"name": name}} for name in names}


REGULARIZERS = (
    "shade", "reve", "variational", "dropout", "dropconnect", "targeted_dropout", "label_smoothing", "input_noise",
    "label_noise", "norm_noise", "weight_noise",
)  # fmt: skip
PENALTIES = ("l1", "l2", "group_lasso", "reversed_group_lasso", "sparse_group_lasso", "bn_lasso")
AUTO = {"optimizer": {"name": "auto"}}
METHODS: dict[str, Keys] = {
    **with_defaults("optimizer", "auto", "schedule_free", "alrao", "alrao-adam"),
    "auto, pretrained": {"optimizer": {"name": "auto", "pretrained": True}},
    "auto + scalp": AUTO | {"pruning": {"name": "scalp", "target": {"flops": 0.5}}},
    "auto + budget": AUTO | {"pruning": {"name": "budget", "flops": 0.5}},
    "auto + budget, at half the FLOPs": AUTO | {"pruning": {"name": "budget", "flops": 0.5, "until_step": 2}},
    **with_defaults("pruning", "scala", "shrinknets"),
    **{name: {"pruning": {"name": name, "strength": 0.001}} for name in ("norm", "bn_lasso")},
    **with_defaults("sparsity", "magnitude", "random", "snip", "obd", "ticket"),
    **{name: {"regularizers": [{"name": name}]} for name in REGULARIZERS},
    **{f"{name}_penalty": {"penalties": [{"name": name, "strength": 1e-6}]} for name in PENALTIES},
    "distill": {"regularizers": [{"name": "distill", "teacher": "gpu_cases:teacher"}]},
    "maxmin": {"model.activation": "maxmin"},
    "clip": {"optimizer.clip_norm": 1.0},
    "ema": {"ema": {}},
    "swa": {"swa": {"start": 0.0, "samples": 1}},
}
EXCHANGES: dict[str, Keys] = {
    **with_defaults("exchange", "none", "local_sgd", "gossip", "async_mean"),
    "sync, bf16": {"exchange": {"name": "sync", "compress": "bf16"}},
    "sync, powersgd": {"exchange": {"name": "sync", "compress": "powersgd"}},
    "local_sgd, tau 8, uncompressed": {"exchange": {"name": "local_sgd", "tau": 8, "compress": "none"}},
    "gossip, rho 1/8, uncompressed": {"exchange": {"name": "gossip", "rho": 0.125, "compress": "none"}},
    "easgd, tau 8": {"exchange": {"name": "easgd", "tau": 8}},
    "downpour, tau 8": {"exchange": {"name": "downpour", "tau": 8}},
    "exchange auto": {"exchange": {"name": "auto"}},
}
ALSO_ON_GPT = ("auto", "auto, pretrained", "auto + budget", "shade", "local_sgd", "gossip", "async_mean")
"""The others are timed on the CNN alone, to save time."""


class Case(NamedTuple):
    """One timed run. `keys` are dotted, and are set in their order."""

    model: str
    name: str
    keys: Keys


def split(inputs: Tensor, targets: Tensor) -> Splits:
    """Hold out the last samples, because some pruning methods need a validation split."""
    return {"train": (inputs[:-HELD_OUT], targets[:-HELD_OUT]), "valid": (inputs[-HELD_OUT:], targets[-HELD_OUT:])}


def random_images(samples: int, side: int, classes: int) -> Splits:
    generator = torch.Generator().manual_seed(0)
    images = torch.randint(256, (samples + HELD_OUT, 3, side, side), dtype=torch.uint8, generator=generator)
    return split(images, torch.arange(len(images)) % classes)


def random_tokens(samples: int, length: int, classes: int) -> Splits:
    tokens = torch.randperm((samples + HELD_OUT) * length, generator=torch.Generator().manual_seed(0)) % classes
    return split(tokens.view(-1, length), tokens.roll(-1).view(-1, length))


def teacher(input_shape: tuple[int, ...], outputs: int) -> nn.Module:
    """Return a model like the student."""
    return models.build("resnet50" if input_shape[-1] == 224 else "cnn", input_shape, outputs)


def baselines(*, small: bool) -> tuple[Case, Case]:
    """Return the CNN with SGD and the transformer with AdamW."""
    # A run that is stopped so early makes no cut, and ends no epoch.
    shared = {"steps": 100_000, "answer": "last", "data.test": 0.0}
    cnn = {
        "model": {"name": "resnet50"},
        "data": {"name": "gpu_cases:random_images", "batch_size": 128, "samples": 1024, "side": 224, "classes": 1000},
        "optimizer": {"name": "sgd", "lr": 1e-3},
        "compute": {"precision": "bfloat16", "channels_last": True},
        **shared,
    }
    gpt = {
        "model": {"name": "gpt", "embedding": 768, "layers": 12, "heads": 12, "tied": True},
        "data": {"name": "gpu_cases:random_tokens", "batch_size": 12, "samples": 2048, "length": 1024},
        "optimizer": {"name": "adam", "lr": 1e-4, "decoupled": True, "weight_decay": 0.1},
        "compute": {"precision": "bfloat16"},
        "data.classes": 50304,  # GPT-2's vocabulary, padded to a multiple of 64
        **shared,
    }
    if not small:
        return Case("ResNet-50", BASELINE, cnn), Case("GPT-2", BASELINE, gpt)
    few = {"data.batch_size": 4, "data.samples": 32, "data.classes": 8}
    cnn |= few | {"model": {"name": "cnn", "channels": [8, 8], "hidden": [16], "norm": "batch"}, "data.side": 8}
    gpt |= few | {"model": {"name": "gpt", "embedding": 16, "layers": 1, "heads": 2, "tied": True}, "data.length": 8}
    return Case("small CNN", BASELINE, cnn), Case("small GPT", BASELINE, gpt)


def list_cases(variants: dict[str, Keys], *, small: bool) -> list[Case]:
    """Return the runs of each model, between two runs of its baseline."""
    cnn, gpt = baselines(small=small)
    cases = []
    for baseline, names in ((cnn, list(variants)), (gpt, [name for name in variants if name in ALSO_ON_GPT])):
        if names:
            cases.append(baseline)
            cases += [Case(baseline.model, name, baseline.keys | variants[name]) for name in names]
            cases.append(baseline._replace(name=REPEATED_BASELINE))
    return cases


def case_config(keys: Keys) -> Config:
    values: Keys = {}
    for key, value in deepcopy(keys).items():
        set_dotted_key(values, key, value)
    return resolve_config(values)
