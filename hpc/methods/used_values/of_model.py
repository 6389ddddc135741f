"""What the builders have chosen for the section `model`."""

from collections.abc import Sequence

from structlearn.arguments.used_values import UsedValue
from structlearn.hpc.config.sections.model import (
    AlexNet,
    BuiltinModel,
    Cnn,
    Convolutional,
    Llama,
    Lstm,
    ModelConfig,
    PooledModel,
    TransformerModel,
    Vgg,
    Vit,
    effective_norm,
)
from structlearn.hpc.methods.build_model import init_name, pretrained_path
from structlearn.initialisation.schemes import NORMAL_STD
from structlearn.methods.method import Method
from structlearn.models.alexnet import alexnet_hidden
from structlearn.models.cnn import default_kernels
from structlearn.models.input_shapes import check_image, small_images
from structlearn.models.llama import INIT_STD, default_hidden
from structlearn.models.transformer import HIDDEN_FACTOR
from structlearn.models.vgg import vgg_hidden
from structlearn.models.vit import default_patch


def model_choices(model: ModelConfig, input_shape: tuple[int, ...], methods: Sequence[Method]) -> dict[str, UsedValue]:
    """Return the entries of a built-in model. A custom one has only the options that the file gives."""
    if not isinstance(model, BuiltinModel):
        return {}
    entries: dict[str, UsedValue] = {"model.norm": {"value": effective_norm(model)}}
    if isinstance(model, Llama):
        entries["model.norm"] = {"reason": "llama always has RMSNorm"}
    if pretrained_path(model) is not None:
        entries["model.initialisation"] = {"reason": "model.weights gives the weights"}
    elif isinstance(model, Lstm):
        entries["model.initialisation"] = {"reason": "an LSTM starts as in torch"}
    elif any(method.adds_scaling for method in methods):
        entries["model.initialisation"] = {"reason": "the scaled layers draw their own weights"}
    elif isinstance(model, Llama) and model.initialisation == "normal":
        entries["model.init_std"] = {"value": INIT_STD}
    elif init_name(model) == "normal":
        entries["model.init_std"] = {"value": NORMAL_STD}
    return entries | _shape_choices(model, input_shape)


def _shape_choices(model: BuiltinModel, input_shape: tuple[int, ...]) -> dict[str, UsedValue]:
    entries: dict[str, UsedValue] = {}
    if isinstance(model, PooledModel) and model.pooling == "mean":
        entries["model.regions"] = {"reason": "it is for the pooling weldon"}
    if isinstance(model, Cnn):
        entries["model.kernels"] = {"value": default_kernels(model.channels)}
    if isinstance(model, Llama):
        entries["model.hidden"] = {"value": default_hidden(model.embedding)}
        entries["model.kv_heads"] = {"value": model.heads}
    elif isinstance(model, TransformerModel):
        entries["model.hidden"] = {"value": HIDDEN_FACTOR * model.embedding}
    if isinstance(model, Vit):
        entries["model.patch"] = {"value": default_patch(max(input_shape[1:]))}
    if isinstance(model, AlexNet | Vgg | Convolutional):
        small = small_images(model.stem, check_image(model.name, input_shape))
        entries["model.stem"] = {"value": "cifar" if small else "imagenet"}
        if isinstance(model, AlexNet):
            entries["model.hidden"] = {"value": alexnet_hidden(small=small)}
        elif isinstance(model, Vgg):
            entries["model.hidden"] = {"value": vgg_hidden(small=small)}
    return entries
