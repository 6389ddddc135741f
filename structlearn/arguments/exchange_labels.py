"""An exchange in words, with its frequency and compression. Logs, `status` and reports share this wording."""

import re
from collections.abc import Mapping
from typing import Any, Final

NO_EXCHANGE: Final = "none"
_NAMES: Final = {
    "sync": "all-reduce",
    "persyn": "local SGD",
    "gossip": "gossip",
    "easgd": "EASGD",
    "downpour": "Downpour",
    "async_mean": "asynchronous mean",
}
"""The exchanges whose options this module puts into words. Any other is shown with its name and its options."""
_UNSHOWN_OPTIONS: Final = ("name", "consensus_every", "progress")
_CORRECTIONS: Final = {None: "", True: ", corrected for skew", False: ", not corrected for skew"}
_FORMATS: Final = {"float32": "uncompressed", "bf16": "bfloat16", "sign": "1-bit sign compression"}


def describe_exchange(options: Mapping[str, Any], ranks: int) -> str:
    """Describe a resolved `exchange` section on this many ranks, as in "local SGD every 8 steps, uncompressed"."""
    name = _NAMES.get(options["name"], str(options["name"]))
    if options["name"] == "persyn":
        name = name_local_sgd(options.get("outer_lr"), options.get("outer_momentum"))
    if ranks == 1:
        return f"nothing sent ({name} on one rank)" if needs_several_ranks(options) else NO_EXCHANGE
    if name in {"none", "auto"} or ":" in name:  # only its author knows what the options of a custom class mean
        return name
    if options["name"] not in _NAMES:
        shown = [
            f"{key}={value}" for key, value in options.items() if key not in _UNSHOWN_OPTIONS and value is not None
        ]
        return f"{name} ({', '.join(shown)})" if shown else name
    additions = _describe_balance(options) + _CORRECTIONS[options.get("correction")]
    return f"{name} {_describe_frequency(options)}, {_describe_compression(options)}{additions}"


def respell_exchanges(text: str) -> str:
    """Return an exchange's name, or a text with such names, as commands print it: `local_sgd` for the stored one."""
    return re.sub(r"(?<![\w.:])persyn(?![\w:]|\.\w)", "local_sgd", text)  # but not in a user's import path


def name_local_sgd(outer_lr: object, outer_momentum: object) -> str:
    """Name local SGD by its outer step. With Nesterov momentum, that is DiLoCo's (Douillard et al. 2023)."""
    if isinstance(outer_momentum, int | float) and outer_momentum > 0:
        return "DiLoCo"
    if isinstance(outer_lr, int | float) and outer_lr > 0 and outer_lr != 1:
        return "local SGD with an outer step"
    return _NAMES["persyn"]


def needs_several_ranks(options: Mapping[str, Any]) -> bool:
    """Return whether an `exchange` section asks for something that a single rank does not do."""
    if options["name"] == "sync":
        return bool(options.get("balance")) or _describe_compression(options) != _FORMATS["float32"]
    return options["name"] not in {"none", "auto"}


def _describe_frequency(options: Mapping[str, Any]) -> str:
    period = options.get("tau") or 1
    fraction = options.get("rho") or options.get("rate") or 1
    if period != 1:
        return f"every {period} steps"
    return "every step" if fraction == 1 else f"in {100 * fraction:g} % of steps"


def _describe_balance(options: Mapping[str, Any]) -> str:
    balance = options.get("balance")
    if not balance:
        return ""
    return ", balanced by speed" if balance is True else ", balanced by given shares"


def _describe_compression(options: Mapping[str, Any]) -> str:
    compress = options.get("compress") or "none"
    payload = options.get("payload") or "float32"
    if compress == "powersgd":
        text = f"PowerSGD of rank {options.get('rank')}"
        return text if payload == "float32" else f"{text} in {payload}"
    sent = str(payload if compress == "none" else compress)
    text = _FORMATS.get(sent, sent)
    slices = options.get("slices") or 1
    return text if slices == 1 else f"{text}, one of {slices} slices at a time"
