"""Let ``save_pretrained`` of a pruned model of transformers write a folder that stock ``from_pretrained`` loads.

The model itself keeps its configuration and its emptied blocks, which training, resuming and `load_pruned` rely on.
"""

import logging
import re
from pathlib import Path
from typing import Any, Final

from torch import nn

from structlearn.arguments.signatures import read_signature
from structlearn.rebuild.stock_model import stock_model
from structlearn.rebuild.transformers_models import inner_transformers
from structlearn.structure.uncut_sizes import was_cut
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.model_hooks import MethodOverride

_TRAINER_CHECKPOINT: Final = re.compile(r"(tmp-)?checkpoint-\d+")
"""The folders whose weights transformers' Trainer loads back into the model that it trains."""


def override_save_pretrained(model: nn.Module) -> None:
    """Give the models of transformers in a model that ``save_pretrained``. Their copies and pickles do not get it."""
    for inner in inner_transformers(model):
        if not isinstance(vars(inner).get("save_pretrained"), _StockSaving):
            _StockSaving(inner, "save_pretrained")


class _StockSaving(MethodOverride):
    def __call__(self, save_directory: str | Path, *args: Any, **kwargs: Any) -> Any:
        if not was_cut(self._module):
            return self.original(save_directory, *args, **kwargs)
        save = getattr(type(self._module), self._name)
        call = read_signature(save).bind(self._module, save_directory, *args, **kwargs)
        state = call.arguments.pop("state_dict", None) or self._module.state_dict()
        try:
            stock = self._stock_model(state, Path(save_directory))
        except ValueError as error:
            logging.getLogger(__name__).warning(
                "from_pretrained cannot load %s, because %s. Save the model with structlearn.save_pruned",
                save_directory,
                error,
            )
            return self.original(save_directory, *args, **kwargs)
        return save(stock, *call.args[1:], **call.kwargs)

    def _stock_model(self, state: dict[str, Any], folder: Path) -> nn.Module:
        """Return the model to save. It has these weights, and is on the host. Raises ValueError if there is none."""
        pruned = copy_model(self._module).cpu()
        vars(pruned).pop("forward", None)  # that of accelerate would call the original
        try:
            pruned.load_state_dict(state)
        except RuntimeError as error:
            raise ValueError("the given state_dict does not have the model's present tensors") from error
        stock = stock_model(pruned)
        if _TRAINER_CHECKPOINT.fullmatch(folder.name):
            ours, theirs = pruned.state_dict(), stock.state_dict()
            if ours.keys() != theirs.keys() or not all(value.equal(theirs[name]) for name, value in ours.items()):
                raise ValueError("a checkpoint of Trainer keeps the layers' numbers and scales, so that it can resume")
        return stock
