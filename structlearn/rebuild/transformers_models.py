"""Recognize, build and call models of transformers. It is never imported here: who has such a model has done that."""

import os
import re
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.structure.size_attributes import AttributePlace
from structlearn.structure.uncut_sizes import uncut_sizes
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_rng_state

MASK_EMBEDDING: Final = re.compile(r"(^|\.)(mask_token|masked_spec_embed)$")
"""Embeddings that only masked pretraining reads. No other forward pass shows that they must be cut with the width."""


def is_transformers_model(model: object) -> bool:
    """Return whether something is a `PreTrainedModel`."""
    module = sys.modules.get("transformers.modeling_utils")
    return module is not None and isinstance(model, module.PreTrainedModel)


def dtype_key() -> str:
    """Return the name of the dtype in ``from_pretrained`` and in configurations, which transformers 4.56 changed."""
    major, minor = sys.modules["transformers"].__version__.split(".")[:2]
    return "dtype" if (int(major), int(minor)) >= (4, 56) else "torch_dtype"


def inner_transformers(model: nn.Module) -> list[Any]:
    """Return the outermost models of transformers among a model and its parts."""
    if is_transformers_model(model):
        return [model]
    return list(dict.fromkeys(inner for child in model.children() for inner in inner_transformers(child)))


def disable_hub_kernels(model: nn.Module) -> None:
    """Keep torch's layers in the models of transformers, unless the user has set its variable ``USE_HUB_KERNELS``.

    On a GPU, a model from ``from_pretrained`` downloads kernels at its next ``train()`` or ``eval()``. That fails
    on a node without internet, and pruning and export need layers that can be traced and also run on the host.
    """
    if "USE_HUB_KERNELS" in os.environ or not torch.cuda.is_available():
        return
    module: Any
    for module in model.modules():
        if hasattr(type(module), "set_use_kernels") and module.use_kernels:
            module.use_kernels = False


def uncut_config(model: nn.Module) -> Any:
    """Return a copy of the configuration that a model was built with. Cuts change those integers that it reads."""
    other = copy_model(model, "meta")
    for name, module in reversed(list(other.named_modules())):
        for path, value in uncut_sizes(module).attributes.items():
            AttributePlace(name, path).write(other, value)
    return other.config


@contextmanager
def building_quietly() -> Iterator[None]:
    """Build models without warnings and progress bars, and without changing torch's random state."""
    logging = sys.modules["transformers"].logging
    verbosity, has_bars = logging.get_verbosity(), logging.is_progress_bar_enabled()
    with warnings.catch_warnings(action="ignore"), preserve_rng_state(torch.device("cpu")):
        logging.set_verbosity(logging.CRITICAL)
        logging.disable_progress_bar()
        try:
            yield
        finally:
            logging.set_verbosity(verbosity)
            if has_bars:
                logging.enable_progress_bar()


def random_inputs(model: Any) -> dict[str, Tensor]:
    """Return random keyword arguments for a model of text, images or sound; none if its inputs are not known."""
    config, generator, name = model.config, torch.Generator().manual_seed(0), model.main_input_name
    tokens = torch.randint(
        min(100, getattr(config, "vocab_size", None) or 100), (2, 8), generator=generator, device="cpu"
    )
    try:
        if name == "pixel_values":
            side = getattr(config, "image_size", 224)
            shape = (config.num_channels, *(side if isinstance(side, list | tuple) else (side, side)))
        elif name == "input_features":
            shape = (config.num_mel_bins, 2 * config.max_source_positions)
        else:
            shape = {"input_ids": (), "input_values": (4000,)}[name]
    except AttributeError, KeyError:
        return {}
    inputs = {name: torch.randn(1, *shape, generator=generator, device="cpu").to(model.dtype) if shape else tokens[:1]}
    return inputs | ({"decoder_input_ids": tokens[1:]} if config.is_encoder_decoder else {})
