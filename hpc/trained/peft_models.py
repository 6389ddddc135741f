"""Models with the adapters of peft: merge these into the weights, or write them as peft does.

peft is used only for a model that has its layers, so it is imported already.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, cast

from torch import nn

from structlearn.hpc.trained.disk_weights import move_to_disk
from structlearn.rebuild.transformers_models import is_transformers_model
from structlearn.structure.surgery import deep_copy

ADAPTER_FILE: Final = "adapter_model.safetensors"
ADAPTER_CONFIG_FILE: Final = "adapter_config.json"
BASE_FOLDER: Final = "adapter_base"
_AUTO_CLASSES: Final = {
    "CAUSAL_LM": "AutoPeftModelForCausalLM",
    "SEQ_2_SEQ_LM": "AutoPeftModelForSeq2SeqLM",
    "SEQ_CLS": "AutoPeftModelForSequenceClassification",
    "TOKEN_CLS": "AutoPeftModelForTokenClassification",
    "QUESTION_ANS": "AutoPeftModelForQuestionAnswering",
    "FEATURE_EXTRACTION": "AutoPeftModelForFeatureExtraction",
}


def is_peft_model(model: object) -> bool:
    """Return whether something is a `PeftModel`."""
    peft = sys.modules.get("peft")
    return peft is not None and isinstance(model, peft.PeftModel)


def has_adapters(model: nn.Module) -> bool:
    """Return whether a model is peft's, or has layers that peft has injected."""
    return "peft" in sys.modules and (is_peft_model(model) or any(map(_is_adapter_layer, model.modules())))


def _is_adapter_layer(module: nn.Module) -> bool:
    peft = sys.modules["peft"]
    return isinstance(module, peft.tuners.tuners_utils.BaseTunerLayer | peft.utils.AuxiliaryTrainingWrapper)


def without_adapters(model: Any, *, merge: bool) -> nn.Module:
    """Return a copy of the base model, with the adapters merged into its weights or dropped.

    Raises:
        ValueError: these adapters cannot be merged.
    """
    is_prompt = is_peft_model(model) and model.active_peft_config.is_prompt_learning
    if merge and is_prompt:
        raise ValueError("a learned prompt cannot be merged into the weights")
    memo: dict[int, nn.Parameter] = {}
    move_to_disk(model, memo)
    other = deep_copy(model, model, memo)
    try:
        if is_peft_model(other) and not is_prompt:
            base = other.merge_and_unload() if merge else other.unload()
        else:  # peft has no call that unloads these
            base = other.get_base_model() if is_prompt else other
            _unload_layers(base, merge=merge)
    except Exception as error:
        raise ValueError(f"peft cannot {'merge' if merge else 'unload'} the adapters ({error})") from error
    return cast("nn.Module", base).eval()


def _unload_layers(module: nn.Module, *, merge: bool) -> None:
    layer: Any
    for name, layer in list(module.named_children()):
        if not _is_adapter_layer(layer):
            _unload_layers(layer, merge=merge)
        elif hasattr(layer, "unload_and_optionally_merge_module"):
            plain = layer.unload_and_optionally_merge_module(merge=merge, safe_merge=False, adapter_names=None)
            setattr(module, name, plain)
        else:
            if merge:
                layer.merge()
            setattr(module, name, layer.get_base_layer())


def write_adapter(
    model: Any,
    staging: Path,
    folder: Path,
    write_base: Callable[[nn.Module, Path], nn.Module],
    check: Callable[[nn.Module], None],
) -> str:
    """Write a `PeftModel` as peft does, load it again, and return a sentence that says how.

    The base model is written too, unless the adapter alone gives the trained model. It does not if the run has new
    layers outside of the adapter, other class names, or a base that was never saved.

    Args:
        model: the model.
        staging: where the files are written.
        folder: where the caller will move them.
        write_base: writes a model into a folder, and returns it as it is loaded from there.
        check: raises ValueError unless a loaded model is the trained one.

    Raises:
        ValueError: peft does not load the trained model.
    """
    peft, name = sys.modules["peft"], model.active_adapter
    subfolder = "" if name == "default" else name  # peft's rule
    model.save_pretrained(staging, selected_adapters=[name])
    (staging / "README.md").unlink(missing_ok=True)  # an empty model card, which would replace the user's README
    if subfolder:
        for file in list((staging / subfolder).iterdir()):
            file.replace(staging / file.name)
        (staging / subfolder).rmdir()
    config = peft.PeftConfig.from_pretrained(staging)
    if source := config.base_model_name_or_path:
        if Path(source).is_dir():  # the adapter is loaded from other working directories too
            config.base_model_name_or_path = str(Path(source).resolve())
            config.save_pretrained(staging)
        loader = _AUTO_CLASSES.get(config.task_type, "AutoPeftModel")
        move_to_disk(model)
        with suppress(Exception):  # the errors of peft and of the hub have no common class
            check(getattr(peft, loader).from_pretrained(str(staging)))
            return (
                f"peft.{loader}.from_pretrained loads the folder {folder}, on top of {config.base_model_name_or_path}"
            )
    base = write_base(without_adapters(model, merge=False), staging / BASE_FOLDER)
    config.base_model_name_or_path = str((folder / BASE_FOLDER).resolve())
    config.save_pretrained(staging)
    if is_transformers_model(base):
        how = f"{type(base).__name__}.from_pretrained({str(folder / BASE_FOLDER)!r})"
    else:
        how = f"your {type(base).__name__} with the weights in {folder / BASE_FOLDER}"
    try:
        loaded = peft.PeftModel.from_pretrained(base, str(staging))
    except Exception as error:
        raise ValueError(f"peft cannot load the adapter ({error})") from error
    check(loaded)
    return f"peft.PeftModel.from_pretrained(base, {str(folder)!r}) loads the model, where base is {how}"
