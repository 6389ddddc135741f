"""Build the configured optimizer: one of torch.optim in its fastest implementation, or Alrao's."""

from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.config.sections.optimizer import Adagrad, Adam, Alrao, AlraoAdam, OptimizerConfig, RmsProp, Sgd
from structlearn.hpc.errors import RunError
from structlearn.seeding import seed_for
from structlearn.weight_decay import make_param_groups, no_decay_parameters


def build_optimizer(config: OptimizerConfig, model: nn.Module, seed: int = 0, rank: int = 0) -> Optimizer:
    """Build the configured optimizer for all trainable parameters of a model.

    ``fused`` updates all parameters in one kernel, also on the CPU. Without a fused implementation (RMSprop; Adagrad on
    a CUDA device; complex parameters; per-unit learning rates), ``foreach`` needs a few kernels.

    Args:
        config: the section ``optimizer``.
        model: the model.
        seed: the run's seed, for random learning rates.
        rank: this rank, for random learning rates that differ between ranks.
    """
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if not trained:
        raise RunError("model: it has no parameter that can be trained; give one that has")
    decay, device = config.weight_decay, trained[0].device
    groups = make_param_groups(trained, no_decay_parameters(model, config.decay))
    kernel: dict[str, Any] = {"fused": True} if all(_can_fuse(config, each) for each in trained) else {"foreach": True}
    match config:
        case Sgd():
            return torch.optim.SGD(
                groups, lr=config.lr, momentum=config.momentum, nesterov=config.nesterov, weight_decay=decay,
                **kernel,
            )  # fmt: skip
        case Adam():
            kind = torch.optim.AdamW if config.decoupled else torch.optim.Adam
            return kind(groups, lr=config.lr, betas=config.betas, eps=config.eps, weight_decay=decay, **kernel)
        case Adagrad():
            fused = kernel if device.type == "cpu" else {"foreach": True}
            return torch.optim.Adagrad(groups, lr=config.lr, eps=config.eps, weight_decay=decay, **fused)
        case RmsProp():
            return torch.optim.RMSprop(
                groups, lr=config.lr, alpha=config.alpha, momentum=config.momentum, eps=config.eps,
                weight_decay=decay, foreach=True,
            )  # fmt: skip
        case Alrao() | AlraoAdam():
            return config.optimizer(model, seed_for(seed, "rates", *([rank] if config.rates == "per_rank" else [])))


def _can_fuse(config: OptimizerConfig, parameter: torch.Tensor) -> bool:
    """Return whether a fused kernel updates a parameter. On a CPU, torch 2.13's for SGD skips most 16-bit weights."""
    skipped = isinstance(config, Sgd) and parameter.is_cpu and parameter.element_size() == 2
    return not (skipped or parameter.is_complex())
