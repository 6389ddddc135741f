"""Compare a section ``model`` with the one that its pretrained weights come from. It needs no torch.

Equal shapes do not make an equal model: an activation or a number of heads leaves no trace in them. So every key is
compared, also a future one, unless it is known to keep what the trained weights compute.
"""

import json
from collections.abc import Collection, Mapping
from dataclasses import asdict
from typing import Any, Final

from structlearn.arguments.secrets import hide_in_values
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.sections.model import NON_BUILDER_KEYS, CustomModel, ModelConfig, default_norm
from structlearn.hpc.runtime.object_names import OBJECT_PREFIX

HARMLESS_KEYS: Final = (*NON_BUILDER_KEYS, "dropout")
"""The keys that leave a trained model's outputs as they are. A `residual_scale` is folded into the weights."""
WIDTH_KEYS: Final = ("width", "widths", "channels", "hidden", "embedding")
"""The keys that no longer describe a pruned model. The shapes of its weights tell whether they fit."""


def find_model_differences(source: Mapping[str, Any], model: ModelConfig, ignored: Collection[str] = ()) -> list[str]:
    """Return a text for each key in which the sections differ, such as ``model.heads: 8 (here 4)``.

    Args:
        source: the section that has trained the weights, as a dict. That of an export leaves some keys out.
        model: the section of the run that loads them.
        ignored: further keys not to compare, without ``model.``.
    """
    if any(name.startswith(OBJECT_PREFIX) for name in (source["name"], model.name)):  # an object has no keys
        return []
    if source["name"] != model.name:
        return [f"model.name: {source['name']} (here {model.name})"]
    there, here = _comparable_keys(source, model), _comparable_keys(asdict(model), model)
    if "auto" in (there.get("stem"), here.get("stem")):  # it follows the weights
        ignored = (*ignored, "stem")
    return [
        f"model.{key}: {_format_value(there, key)} (here {_format_value(here, key)})"
        for key in there | here
        if there.get(key) != here.get(key) and key not in (*HARMLESS_KEYS, *ignored)
    ]


def _comparable_keys(section: Mapping[str, Any], model: ModelConfig) -> dict[str, Any]:
    """Return the dotted keys of a section with the name of `model`, in one spelling and without secrets."""
    if isinstance(model, CustomModel):
        values = hide_in_values(section.get("options", {}), lambda _: "...")
    else:
        default = type(model)(name=model.name)  # type: ignore[arg-type]
        values = asdict(default) | dict(section)
        implied_norm = "batch" if values.pop("batch_norm", False) else default_norm(default)
        values["norm"] = values["norm"] or implied_norm
    return flatten_keys(json.loads(json.dumps(values)))


def _format_value(values: Mapping[str, Any], key: str) -> str:
    value = values.get(key, "left out")
    return value if isinstance(value, str) else json.dumps(value)


def find_omitted_options(source: Mapping[str, Any], model: ModelConfig) -> list[str]:
    """Return the options that a custom model had in `source` and now lacks, as in ``model.depth: 4``.

    They do not follow the source, since leaving one out may be meant, as with an option that freezes layers.
    """
    if not isinstance(model, CustomModel) or source["name"] != model.name or model.name.startswith(OBJECT_PREFIX):
        return []
    there = _comparable_keys(source, model)
    omitted = [key for key in there if key.partition(".")[0] not in {*HARMLESS_KEYS, *model.options}]
    return [f"model.{key}: {_format_value(there, key)}" for key in omitted]
