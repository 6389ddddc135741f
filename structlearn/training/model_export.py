"""Copies of a model in training, without what its methods have added: to export it, or to measure its size."""

import logging
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, suppress

from torch import nn

from structlearn.interfaces.step_hook import StepHook
from structlearn.methods.method import Method
from structlearn.rebuild.block_deletion import delete_removed_blocks
from structlearn.rebuild.stock_model import stock_model
from structlearn.rebuild.stock_saving import override_save_pretrained
from structlearn.rebuild.transformers_models import is_transformers_model
from structlearn.regularizers import Regularizers
from structlearn.scala import Scaled
from structlearn.shrinknets import Switch
from structlearn.structure import Plan, Structure
from structlearn.structure.surgery import deep_copy
from structlearn.torch_utils.example_inputs import Example
from structlearn.torch_utils.fsdp_modules import is_under_fsdp
from structlearn.torch_utils.lazy_weights import memo_with_lazy_weights
from structlearn.torch_utils.model_copy import gathered_copy
from structlearn.torch_utils.model_traits import model_traits
from structlearn.training.plain import export_or_warn, plain


class ModelExporter:
    """Makes independent copies of a model, which consist of standard torch layers and are in evaluation mode.

    Args:
        model: The model that is trained.
        regularizers: Its regularizers.
        copyable: Returns a context in which the model has its training weights, and no hooks of the training.
    """

    def __init__(
        self, model: nn.Module, regularizers: Regularizers, copyable: Callable[[], AbstractContextManager[object]]
    ) -> None:
        self._model, self._regularizers, self._copyable = model, regularizers, copyable
        self._has_forward = "forward" in vars(model_traits(model).model)

    def export(
        self, hooks: Iterable[StepHook], example: Example | None, cut: Callable[[nn.Module], None] | None = None
    ) -> nn.Module:
        """Return the trained model.

        Args:
            hooks: The step hooks, which load their averages and masks into the copy.
            example: A batch on which folding is verified.
            cut: Prunes the copy further.
        """
        model, regularizers = self._copy()
        for each in hooks:
            each.finalize(model)
        if cut is not None:
            cut(model)
        regularizers.remove()
        return export_or_warn(model, example)

    def pruned_copy(self, structure: Structure, plan: Plan, *, lazy: bool) -> nn.Module:
        """Return a model with the layers and sizes that an export would have after one more cut."""
        model, regularizers = self._copy(lazy=lazy)
        structure.of(model).apply(plan)
        regularizers.remove()
        model.eval()
        model = model_traits(model).single_model()
        if any(isinstance(layer, Scaled | Switch) for layer in model.modules()):  # folding makes more copies
            with suppress(ValueError):  # then an export keeps them, too
                model = plain(model)
        model.eval()
        return model

    def _copy(self, *, lazy: bool = False) -> tuple[nn.Module, Regularizers]:
        holder = self._model, self._regularizers
        with self._copyable():
            if is_under_fsdp(self._model):
                model, regularizers = gathered_copy(holder, self._model)
            else:
                memo = memo_with_lazy_weights(self._model) if lazy else None
                model, regularizers = deep_copy(holder, self._model, memo)
        if not self._has_forward:  # accelerate has set one on the instance, which would still call the original
            vars(model).pop("forward", None)
            vars(model_traits(model).model).pop("forward", None)
        return model, regularizers


def finish_export(model: nn.Module, example: Example | None, methods: Iterable[Method]) -> nn.Module:
    """Return an exported model without its removed blocks, and with the configuration of its sizes, where possible."""
    is_uniform = any(getattr(method, "uniform", False) for method in methods)
    if is_transformers_model(model):
        try:
            return stock_model(model, example)
        except ValueError as error:
            if is_uniform:
                logging.getLogger(__name__).warning(
                    "from_pretrained cannot load this model, because %s. Save it with structlearn.save_pruned", error
                )
        return model
    if example is not None:
        delete_removed_blocks(model, example)
    if is_uniform:  # inner models are not replaced: `load_pruned` builds the wrapper from their uncut sizes
        override_save_pretrained(model)
    return model
