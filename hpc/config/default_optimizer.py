"""Which keys keep `auto` from being a run's default optimizer, what it gets instead, and how it says so.

Once a set of defaults with this rule is released, its answers are part of the identities of runs. If `auto` later
allows more, a new rule must say so.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from structlearn.arguments.method_defaults import SCALED_ADAPTIVE_LRS, SGD_LR
from structlearn.hpc.config.dotted_keys import replace_dotted_key
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.hpc.config.sections.lr_schedule import CustomSchedule
from structlearn.hpc.config.sections.model import CustomModel, Lstm, TransformerModel
from structlearn.hpc.config.sections.optimizer import Adam
from structlearn.methods.rules import problems_with_auto
from structlearn.methods.scala import Scaled

CLIPPING_KEYS: Final = frozenset({"optimizer.clip_norm", "optimizer.clip_proximal"})
"""The keys of `optimizer` that mean the same for all update rules, and so choose none."""
FACTOR_SCHEDULERS: Final = ("torch.optim.lr_scheduler:", "transformers:", "transformers.optimization:")
"""Modules whose schedulers multiply the optimizer's rate, unless they take `max_lr`. Others may set rates outright."""
ADAMW_LR: Final = 3e-3
"""AdamW's rate where it stands in for `auto` in a built-in MLP or convolutional network."""
CUSTOM_MODEL_LR: Final = 1e-3
"""Its rate for a model of unknown width. Rejected: 0.003, with which small models learn sooner, but torch's transformer
of width 256 stayed at chance."""
LR_TIMES_WIDTH: Final = 0.64
"""The rate of a built-in LSTM or transformer is this over its width, which gives about the usual one for GPT-2."""
MAX_ADAMW_LR: Final = 0.01
FINE_TUNING_LR: Final = 1e-4
"""Its rate for a pretrained model of a library, which higher rates make forget."""


def sets_section(given: Iterable[str], section: str) -> bool:
    """Return whether one of the dotted keys is in a section."""
    return any(key.startswith(f"{section}.") for key in given)


def keys_against_auto(config: Config) -> Iterator[str]:
    """Yield the dotted keys that `auto` would refuse, or whose method it would change."""
    for key in ("ema", "swa"):
        if getattr(config, key) is not None:
            yield key
    if config.record.smoothness_every is not None:
        yield "record.smoothness_every"
    for key, method in config.method_sections.items():
        if key == "optimizer":
            continue
        # Only a rank can load custom code, and learn what it allows. An exchange has no fact that could forbid auto.
        if isinstance(method, CustomSection) and key != "exchange":
            yield key
        elif method.shrinks(sgd=True):
            yield f"{key}.proximal"
        else:
            for problem in problems_with_auto([method]):
                yield f"{key}.{problem.option}"


def keys_that_choose_sgd(given: Iterable[str]) -> list[str]:
    """Return the given keys of `optimizer` that mean SGD unless its `name` says otherwise."""
    return [key for key in given if key.startswith("optimizer.") and key not in CLIPPING_KEYS]


def without_optional_proximal(config: Config) -> Config:
    """Return the configuration without the proximal steps that a method takes only if it is given SGD."""
    if config.pruning.prefers_auto and getattr(config.pruning, "proximal", False) is None:
        config = replace_dotted_key(config, "pruning.proximal", value=False)
    return config


def keys_that_need_sgd(config: Config) -> Iterator[str]:
    """Yield the dotted keys that ask for proximal steps, or for a rate that only SGD takes."""
    for key, method in config.method_sections.items():
        options = method.options if isinstance(method, CustomSection) and key != "optimizer" else {}
        if method.shrinks(sgd=True) or options.get("proximal"):
            yield f"{key}.proximal"
    if (_peak_lr(config) or 0) >= SGD_LR:
        yield "schedule.max_lr"


def keys_that_replace_auto(config: Config) -> list[str]:
    """Return the dotted keys, other than those of `optimizer`, because of which the run's default is not `auto`."""
    keys, schedule = list(keys_against_auto(config)), config.schedule
    may_set_rates = isinstance(schedule, CustomSchedule) and not schedule.name.startswith(FACTOR_SCHEDULERS)
    if _peak_lr(config) is not None:
        keys.append("schedule.max_lr")
    elif may_set_rates:
        keys.append("schedule.name")
    return keys


def _peak_lr(config: Config) -> float | None:
    """Return the rate that a scheduler such as OneCycleLR sets. `auto` would take it for a factor on its own."""
    peak = config.schedule.options.get("max_lr") if isinstance(config.schedule, CustomSchedule) else None
    if isinstance(peak, list) and peak:
        peak = peak[0]
    return peak if isinstance(peak, int | float) else None


def default_adamw(config: Config) -> Adam:
    """Return the AdamW that stands in for `auto`."""
    return Adam(lr=_adamw_lr(config), decoupled=True)


def _adamw_lr(config: Config) -> float:
    model = config.model
    if _loads_own_weights(config):
        return FINE_TUNING_LR
    if isinstance(config.pruning, Scaled):
        return SCALED_ADAPTIVE_LRS["adam"]
    if isinstance(model, Lstm | TransformerModel):
        width = model.width * (model.hidden if isinstance(model, Lstm) else model.embedding)
        return min(MAX_ADAMW_LR, float(f"{LR_TIMES_WIDTH / width:.1g}"))
    return CUSTOM_MODEL_LR if isinstance(model, CustomModel) else ADAMW_LR


def _loads_own_weights(config: Config) -> bool:
    """Return whether the keys ask transformers, timm or torchvision for pretrained weights."""
    model = config.model
    if not isinstance(model, CustomModel):
        return False
    is_from_torchvision = model.name.startswith("torchvision.") and model.options.get("weights")
    return bool(model.name.endswith("from_pretrained") or model.options.get("pretrained") or is_from_torchvision)


def is_default_adamw(config: Config) -> bool:
    """Return whether a run's optimizer is the AdamW that stands in for `auto`, with any clipping."""
    optimizer = config.optimizer
    unclipped = replace(optimizer, clip_norm=None, clip_proximal=False)
    default = default_adamw(config)
    return unclipped in (default, replace(default, lr=None))


def reasons_for_optimizer(config: Config) -> list[str]:
    """Return the keys that make the run's optimizer its default in place of `auto`; empty if it is no such default."""
    config = without_optional_proximal(config)
    need_sgd = list(keys_that_need_sgd(config))
    if config.optimizer.is_sgd:
        return need_sgd
    return keys_that_replace_auto(config) if is_default_adamw(config) and not need_sgd else []


def describe_optimizer(config: Config) -> str:
    """Return the optimizer's name, and the keys that make it the default in place of `auto`."""
    keys = reasons_for_optimizer(config)
    return f"{_name(config)} (the default with {' and '.join(keys)})" if keys else _name(config)


def explain_default_optimizer(config: Config) -> str:
    """Return why the run's optimizer replaces `auto` as its default, and what to do; empty if it does not."""
    keys = " and ".join(reasons_for_optimizer(config))
    if not keys:
        return ""
    reason = "which auto and adamw do not suit" if config.optimizer.is_sgd else "which auto does not suit"
    lr = vars(config.optimizer)["lr"]
    rate = "" if lr is None or _peak_lr(config) is not None else f" at the rate {lr:g}"
    return (
        f"optimizer: the default is {_name(config)}{rate} because of {keys}, {reason}; to choose for yourself, give "
        f"optimizer.name and optimizer.lr"
    )


def _name(config: Config) -> str:
    return "adamw" if isinstance(config.optimizer, Adam) and config.optimizer.decoupled else config.optimizer.name
