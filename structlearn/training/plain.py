"""Export of a prepared model to standard torch layers, by folding in what its methods added."""

import warnings

from torch import Tensor, nn

from structlearn.folding.output_equivalence import ReferenceOutputs
from structlearn.initialisation import fold_residuals
from structlearn.models.base import Block
from structlearn.scala import Scaled, unscaled
from structlearn.shrinknets import Switch, fold
from structlearn.torch_utils.backend_precision import full_precision
from structlearn.torch_utils.example_inputs import Example, call_with_arguments, example_arguments, needs_gradients
from structlearn.torch_utils.model_copy import DetachedCopies
from structlearn.torch_utils.model_traits import model_traits


def plain(model: nn.Module) -> nn.Module:
    """Return an equivalent copy made of standard torch layers. An Alrao model keeps only its best head."""
    with DetachedCopies():
        return fold_residuals(fold(unscaled(model_traits(model).single_model())))


def needs_folding(model: nn.Module) -> bool:
    """Return whether a model has scales, switches or residual factors, without which :func:`plain` only copies it."""
    return any(
        isinstance(module, Switch | Scaled) or (isinstance(module, Block) and module.factor != 1)
        for module in model.modules()
    )


def export_or_warn(model: nn.Module, example: Example | None) -> nn.Module:
    """Return :func:`export_verified` in evaluation mode; if folding changes the outputs, warn and do not fold."""
    model.eval()
    try:
        model = export_verified(model, example)
    except ValueError as error:
        warnings.warn(f"{error}; they stay in the model that is returned", stacklevel=4)
        model = model_traits(model).single_model()
    model.eval()
    return model


def export_verified(model: nn.Module, example: Example | None) -> nn.Module:
    """Return :func:`plain` of a model in evaluation mode, after comparing the outputs of both.

    Args:
        model: The model; it is not changed.
        example: A batch for it, on its device; None: nothing is compared.

    Raises:
        ValueError: what methods have added cannot be folded into the model's layers.
    """
    model = model_traits(model).single_model()
    folded = plain(model)
    if example is None or not any(isinstance(each, Switch | Scaled) for each in model.modules()):
        return folded
    with full_precision():
        try:
            if isinstance(example, Tensor) and not needs_gradients(model):
                reference = ReferenceOutputs(model, _in_dtype_of(model, example))
            else:
                reference = ReferenceOutputs(model, example_arguments(model, example), call_with_arguments)
        except RuntimeError as error:  # it needs a GPU, or other dtypes of several arguments
            warnings.warn(f"the folded model is not checked: the model fails on the example ({error})", stacklevel=5)
            return folded
        if not reference.matches(folded):
            raise ValueError(
                "folding switches and scales into the weights changes this model's outputs: a layer has a hook, a "
                "parametrization or a forward pass that is not linear in its weights, or these are used elsewhere"
            )
    return folded


def _in_dtype_of(model: nn.Module, example: Tensor) -> Tensor:
    """Return floating-point inputs in the dtype of all of a model's weights, which may have been cast since."""
    dtypes = {each.dtype for each in model.parameters()}
    return example.to(dtypes.pop()) if example.is_floating_point() and len(dtypes) == 1 else example
