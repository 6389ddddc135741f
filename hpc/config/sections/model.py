"""The section ``model``: the model that a run trains. The builders are in ``structlearn.models``."""

from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal, get_args

from pydantic import AfterValidator, BeforeValidator, Field, Tag, model_validator

from structlearn.arguments.used_values import OFF, IfNull
from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.hpc.config.sections.named_unions import CUSTOM_TAG, name_discriminator
from structlearn.methods.options import Count, Flag, Fraction, Natural, PathText, Positive, Text, section

Activation = Literal[
    "relu", "relu6", "leaky_relu", "elu", "selu", "silu", "swish", "gelu", "tanh", "sigmoid", "identity", "maxmin"
]  # fmt: skip
ActivationName = Annotated[Activation, AfterValidator(lambda name: "silu" if name == "swish" else name)]
InitScheme = Literal["he", "edge", "glorot", "orthogonal", "normal", "lsuv", "torch"]
ResidualScale = Literal["none", "stable", "decreasing"]
Norm = Literal["batch", "layer", "none"]
Stem = Literal["auto", "cifar", "imagenet"]
Pooling = Literal["mean", "weldon"]
Widths = tuple[Count, ...]


@section
class BuiltinModel:
    """Keys common to all built-in networks."""

    width: Positive = 1.0
    """Factor on the width of every hidden layer."""
    activation: ActivationName = "relu"
    """Activation function of the hidden layers; swish is another name of silu."""
    dropout: Fraction = 0.0
    """Dropout probability, before the last layer and between hidden linear layers."""
    norm: Norm | None = None
    """Normalization of the hidden layers; it does not change which weights are drawn. Not for `lstm` or `llama`.

    - null: none for `mlp`, `cnn`, `cvnn`, `lenet` and `alexnet`; BatchNorm for the other convolutional networks, or
      `layer` with `data.partition`.
    - `batch`: BatchNorm, after each hidden linear layer and convolution.
    - `layer`: LayerNorm in the same places, over all channels and positions, so batches may be tiny. A method that
      removes units then needs `width` among `pruning.units`.
    - `none`: convolutions get biases, and the last weights of each of L residual branches start divided by sqrt(L).
      Deep networks may need a lower learning rate, and `mobilenet_v1` needs `initialisation: lsuv`.
    """
    weights: Annotated[PathText | None, IfNull(reason="the weights are drawn at random")] = None
    """Pretrained weights to start from: a finished run's folder, or a safetensors file; null: random weights.

    The file comes from `structlearn export`, or from torchvision or timm for `alexnet`, `vgg11`, `vgg16`, `vgg19` (with
    BatchNorm), `googlenet`, `mobilenet_v2`, `resnet18`, `resnet50`, `resnet101` and `densenet121`. `hf download
    timm/resnet18.a1_in1k model.safetensors` fetches one. A custom model takes any file with the names of its
    `state_dict()`. Pickles (.pt, .pth) are refused, because they can run code. A resumed run no longer needs the file.

    - Layers that do not fit, such as the output layer for other classes, are reinitialized and listed. Weights that fit
      no hidden layer are refused, and so are a norm of another kind and numbered hidden layers that the model lacks.
    - The keys of a built-in `model` that you omit, also `name`, follow the weights' run or its export, except
      `dropout`, `freeze`, `residual_scale` and those of the initialization. A custom model must give each option that
      its source had. A warning names the keys that you give other values, and tied tensors that differ in the source.
    - A built-in model takes the weights whatever its `dropout`: its layers are matched in their order.
    - Of a run with `variational` these are the mean weights, and of Alrao the best head. The new run says so.
    - Methods preserve the pretrained function at the start. A pruned model keeps its widths.
    - `norm: none` merges trained BatchNorms into the layers before them. In `mlp`, `cnn`, `cvnn`, `lenet` and
      `alexnet`, a norm changes the layers' names, so keep `norm` as it was.
    - To match torchvision, `mobilenet_v2` needs `activation: relu6`. `googlenet` pools with an offset of one pixel, so
      it needs some training. Set `data.normalize` as in pretraining.

    The weights of a run or of its export also bring these from its data. The new run reports what they change.

    - **The split.** Earlier validation and test samples stay held out, whatever the `seed`, also through a chain of
      runs. Trained samples are never held out, so a split may be smaller than its fraction. Samples are recognized by a
      hash of their inputs; edited ones by position if their number is unchanged; those of a `Dataset` above 20,000
      samples or 2^26 values by index. Up to 4,096 of these are also hashed, and the run stops if they show that the
      indices have changed; so remove samples with a `Subset`. Random augmentations can hide such a change. A custom
      data function is called with the earlier seed. An exported file has no hashes: with other data, the run warns that
      it cannot tell which samples were trained on.
    - **The position in the order of the samples**, by `data.continue_order`.
    - **The input scaling**, unless `normalize` gives other fixed numbers than its default, the inputs have another
      shape, or unnamed inputs differ in magnitude by more than 20 times.
    - **A table's columns**: their order, categories and fill values. A new category gets no input. Renamed columns are
      matched by position.
    - **Classes, targets and characters**, matched by name. New ones start untrained. A regression starts with the same
      predictions.
    """
    initialisation: InitScheme = "he"
    """Initialization of hidden linear layers and convolutions. he (Kaiming): the activation preserves the variance;
    edge: at the edge of chaos, where gradients keep their size, too; glorot (Xavier): uniform, by fan-in and fan-out;
    orthogonal: orthogonal, scaled like he; normal: with standard deviation `init_std`, and zero biases; lsuv:
    orthogonal, then scaled to outputs of variance 1 on some training samples; torch: each layer's default in torch,
    with weights and biases uniform within 1 / sqrt(fan-in) of zero. The output layer and all of `lstm` always start as
    in torch. Not with `weights`, or the scaled layers of `pruning`.
    """
    init_std: Annotated[Positive | None, IfNull(reason="it is for the initialisation normal")] = None
    """With `initialisation: normal`, the standard deviation of the weights; null: 0.01."""
    residual_scale: ResidualScale = "none"
    """Constant factor on the branch of each residual block. stable: 1 / sqrt(L) for L blocks; decreasing:
    1 / (sqrt(l) log(l + 1)) for block l. For `resnet18`, `resnet50`, `resnet101`, `wideresnet28_10`, `mobilenet_v2`,
    `vit`, `gpt` and `llama`."""
    freeze: Annotated[
        tuple[Text, ...], BeforeValidator(lambda given: [given] if isinstance(given, str) else given)
    ] = ()
    """Shell patterns, such as `features.*`, on the names of parameters or modules that are not trained. They have no
    optimizer state, and no exchange sends them. Frozen BatchNorms keep their running statistics; dropout stays on.
    Parameters that methods add are trained, and `pruning` may still remove the units of frozen layers."""
    binarize: Annotated[Text | None, OFF] = None
    """The name of a ReLU, such as `features.2`, or of a module whose ReLUs all become binary (Blot 2018, section
    4.4.4); null: none. A unit then gives m where its input is at least m, and else 0. Here m is its mean output as a
    ReLU, on up to 100 training batches. From then on, only the layers after it are trained.

    It is for `mlp` and the convolutional networks, on one rank, with `sgd` or `adam`. To binarize a model that needs
    other methods or more ranks, train it first, and give its run as `weights`."""
    binarize_after: Natural = 0
    """Number of epochs of ordinary training before `binarize` acts. They count toward `epochs`, and the schedule
    continues. Above 0, it needs `answer: last`."""


ANY_MODEL_KEYS: Final = ("weights", "initialisation", "residual_scale", "freeze")
"""Model keys that the run can apply to a custom model, too."""
NON_BUILDER_KEYS: Final = (*ANY_MODEL_KEYS, "init_std", "binarize_after")
"""Model keys that the run applies itself, and does not pass to the model's builder."""


@section
class Mlp(BuiltinModel):
    """Fully connected layers."""

    name: Literal["mlp"] = "mlp"
    widths: Widths = (256, 256)
    """Width of each layer. When the last one equals the number of outputs it is the output layer; otherwise
    an output layer is added."""
    batch_norm: Flag = False
    """Batch normalization before each non-linearity: true is another way to say `norm: batch`."""

    @model_validator(mode="before")
    @classmethod
    def _follow_norm(cls, given: Any) -> Any:
        """Let ``batch_norm`` agree with ``norm: batch`` unless it is given."""
        keys = getattr(given, "kwargs", given)
        return {"batch_norm": True, **keys} if isinstance(keys, dict) and keys.get("norm") == "batch" else given


@section
class Cnn(BuiltinModel):
    """Small convolutional network (Blot 2018, chapters 2 to 4)."""

    name: Literal["cnn"] = "cnn"
    channels: Annotated[Widths, Field(min_length=1)] = (32, 32, 64)
    """Channels of each convolution."""
    hidden: Widths = (64,)
    """Width of each hidden linear layer."""
    kernels: Widths | None = None
    """Side of each convolution's filters, an odd number; null: 5 for all."""
    pool: Annotated[Count, Field(ge=2, le=3)] = 3
    """Side of the pooling windows. Each pooling halves the maps, rounding up."""
    response_norm: Flag = False
    """Follow each pooling with AlexNet's local response normalization, over five neighboring channels. Blot calls it
    local contrast normalization. Pruning cannot remove these channels."""


@section
class SmallImages(BuiltinModel):
    """Networks for small images, without further options."""

    name: Literal["cvnn", "lenet"]


@section
class AlexNet(BuiltinModel):
    """AlexNet, and a smaller form of it for small images (Blot 2018, section 4.4.1)."""

    name: Literal["alexnet"] = "alexnet"
    stem: Stem = "auto"
    """The form for small images (cifar) or the published one (imagenet); auto: that of `weights`, else by the size of
    the images."""
    kernel: Count = 3
    """Side of the filters, in the form for small images."""
    pool: Count = 3
    """Side of the pooling windows, in the form for small images."""
    hidden: Widths | None = None
    """Width of each hidden linear layer; null: as in the form that `stem` chooses."""


@section
class Vgg(BuiltinModel):
    """VGG with batch normalization."""

    name: Literal["vgg11", "vgg16", "vgg19"]
    stem: Stem = "auto"
    """One linear layer for small images (cifar), or the published head (imagenet); auto: that of `weights`, else by
    the image size."""
    hidden: Widths | None = None
    """Width of each hidden linear layer; null: as in the form that `stem` chooses."""


@section
class PooledModel(BuiltinModel):
    """Keys common to networks that end in a pooling over all positions of a map."""

    pooling: Pooling = "mean"
    """mean: the mean over all positions, then a linear layer; weldon: a linear layer at each position, then for each
    class the mean of its largest scores plus that of its smallest."""
    regions: Count = 1
    """With `pooling: weldon`, the number of largest scores that are used, and of smallest ones."""


@section
class WideResNet(PooledModel):
    """The wide residual network, for small images."""

    name: Literal["wideresnet28_10"] = "wideresnet28_10"


@section
class SmallInception(PooledModel):
    """A small Inception network for small images (Blot 2018, chapters 4 and 5)."""

    name: Literal["small_inception"] = "small_inception"


@section
class Convolutional(PooledModel):
    """Networks whose first layers differ between small and large images."""

    name: Literal["googlenet", "mobilenet_v1", "mobilenet_v2", "resnet18", "resnet50", "resnet101", "densenet121"]
    stem: Stem = "auto"
    """First layers for small images (`cifar`) or large ones (`imagenet`); `auto`: those of `weights`, else by the image
    size. The weights of `mobilenet_v1` show this only if they come from a run or its export."""


@section
class Lstm(BuiltinModel):
    """A character model: embedding, LSTM layers, a linear layer."""

    name: Literal["lstm"] = "lstm"
    activation: Literal["tanh"] = "tanh"
    """Activation function of the LSTM cells."""
    dropout: Fraction = 0.2
    """Dropout probability between layers."""
    hidden: Count = 100
    """Number of cells in each layer."""
    embedding: Count = 100
    """Length of a character's embedding."""
    layers: Count = 2
    """Number of LSTM layers."""


@section
class TransformerModel(BuiltinModel):
    """Keys common to the transformers."""

    activation: ActivationName = "gelu"
    """Activation function of the MLPs; swish is another name of silu."""
    dropout: Fraction = 0.0
    """Dropout probability, at the end of each residual branch and before the last layer."""
    norm: Literal["layer"] | None = None
    """A transformer always has LayerNorm, before each residual branch and after the last block."""
    embedding: Count = 64
    """Length of the vector at each position; a multiple of `heads`. `width` scales it."""
    layers: Count = 4
    """Number of blocks, each of self-attention and an MLP."""
    heads: Count = 4
    """Number of attention heads in each block. `width` changes their size, not their number."""
    hidden: Count | None = None
    """Number of hidden units in each MLP; null: four times `embedding`."""


@section
class Vit(TransformerModel):
    """A small vision transformer: self-attention among the patches of an image.

    It has learned positions and about 200,000 parameters, and takes images of one size. The output layer gets the mean
    over the patches.
    """

    name: Literal["vit"] = "vit"
    patch: Count | None = None
    """Side of a patch in pixels; null: an eighth of the image's longer side, rounded up, from 2 to 16. Images are
    padded to whole patches."""


@section
class Gpt(TransformerModel):
    """A small GPT: a causal transformer whose context is the length of a sample.

    It has learned positions and about 200,000 parameters, and also takes shorter sequences.
    """

    name: Literal["gpt"] = "gpt"
    tied: Flag = False
    """Share one weight between the token embedding and the output layer. Not with `variational`."""


@section
class Llama(TransformerModel):
    """A small Llama: a causal transformer with RMSNorm, rotary positions, SwiGLU and no biases.

    It has about 200,000 parameters, and takes sequences of any length. With the same weights it gives the logits of
    transformers' `LlamaForCausalLM` with `rms_norm_eps=1e-5`.
    """

    name: Literal["llama"] = "llama"
    activation: ActivationName = "silu"
    """Activation function of the MLPs' gates; silu, or swish, gives SwiGLU."""
    norm: Literal["layer"] | None = None
    """Leave it out: `llama` always has RMSNorm, before each residual branch and after the last block."""
    initialisation: InitScheme = "normal"
    """Initialization of the blocks' linear layers, with the same choices as for other networks. The token embedding and
    the output layer always start normal with standard deviation 0.02. By default all matrices do, as in transformers.
    """
    init_std: Annotated[Positive | None, IfNull(reason="it is for the initialisation normal")] = None
    """With `initialisation: normal`, the standard deviation of the blocks' weights; null: 0.02."""
    embedding: Count = 64
    """Length of the vector at each position; a multiple of twice `heads`. `width` scales it."""
    hidden: Count | None = None
    """Number of hidden units in each MLP; null: 8/3 of `embedding`, rounded up to a multiple of 16."""
    kv_heads: Count | None = None
    """Number of heads for keys and values, a divisor of `heads`; null: as many as `heads`. With fewer, a group of query
    heads shares each of them (grouped-query attention)."""
    tied: Flag = False
    """Share one weight between the token embedding and the output layer. Not with `variational`."""


TokenModel = Lstm | Gpt | Llama
"""The models that take tokens, and have outputs at each position."""


@section
class CustomModel(CustomSection):
    """A function or class of your own that returns a module. All keys but `name` are passed to it.

    It also gets `input_shape` and `outputs`, the number of classes or targets, if it has these parameters.
    `torchvision.models:resnet18`, `timm:create_model` and
    `transformers:AutoModelForSequenceClassification.from_pretrained` are valid names, too. `evaluate`, `predict` and
    `export` import the function, so start them where they find it.

    `weights`, `initialisation`, `residual_scale` and `freeze` go to a function that has such a parameter; otherwise
    they act as for the built-in networks. A function with `**kwargs` gets `freeze`, and the run freezes what it has
    not. If the function loads `weights` itself, the run inherits nothing from their data. Without `initialisation`, the
    model keeps its weights.

    | batch | call | targets |
    |---|---|---|
    | `(x, y)` | `model(x)` | `y` |
    | `(x, mask, y)` or `((x, mask), y)` | `model(x, mask)` | `y` |
    | a dict | `model(**batch)`, without `labels` if `forward` does not take them | `labels` or `label` |
    | `{"image": x, "label": y}` | `model(x)`, unless `forward` has a parameter `image` | `y` |
    | a dict, or `((a, b), y)` | `model(batch)` or `model((a, b))`, if only that works on the CPU | as above |

    With `data.convert_inputs`, the inputs of map-style samples `((a, b), y)` become one tensor if they have one shape.

    **Outputs.** The model returns a tensor, or an object or dict with `logits` (or `out`), `loss`, or both. Its `loss`
    is used if the model gets the labels, or the batch has none. It must be the mean over the labeled targets, or else
    over the samples. The keys `task` and `loss`, Alrao, soft labels, and regularizers that change the targets replace
    it. Beside `task` or `loss`, the model may return anything.

    **Hugging Face models** for classification or segmentation get `num_labels` from the data. Give a causal language
    model `labels` equal to `input_ids`; the run detects the shift. A segmentation model gets its
    `semantic_loss_ignore_index` in place of -100. Pruning calls the model without labels, so an encoder-decoder needs
    `decoder_input_ids` in the batch. On a GPU, the kernels that transformers would download are turned off, unless you
    set `USE_HUB_KERNELS=1`.

    **Evaluation mode.** Submodules that are returned in `eval()` stay there, without dropout and regularizers, so a
    frozen backbone keeps its BatchNorm statistics. A model that is wholly in evaluation mode is trained as usual. So is
    a part with a `from_pretrained` method, except for its fully frozen modules. The run lists both kinds. An overridden
    `train()` is called before each epoch.

    **Changed code.** If the same weights give other outputs after an edit, the run is not resumed or exported. Restore
    the code, or start a new run with `weights: RUN_DIR`. Changes that only affect training mode are reported and
    logged. `structlearn submit` warns about changed code, too.

    **State.** Checkpoints hold dense and sparse tensors of torch's usual types down to float8, and extra state made of
    tensors, numbers, text, lists and dicts. Other state, such as quantized tensors, is refused before the first step.
    They also hold the attributes of modules that training has changed, if these are numbers, flags, texts, tensors,
    arrays or containers of up to 10,000 such values. `evaluate`, `predict` and `load` restore those, and `weights`
    does not.
    """


_FAMILIES = {
    SmallImages: "small images",
    Vgg: "vgg",
    Convolutional: "convolutional",
}

MODEL_SUMMARIES: Final[Mapping[str, str]] = {
    "cvnn": "Two convolutions and two hidden linear layers",
    "lenet": "LeNet-5 in its modern form",
    "vgg11": "VGG with 8 convolutions and batch normalization",
    "vgg16": "VGG with 13 convolutions and batch normalization",
    "vgg19": "VGG with 16 convolutions and batch normalization",
    "googlenet": "GoogLeNet: convolutions of several sizes side by side",
    "mobilenet_v1": "MobileNet: depthwise convolutions, for small devices",
    "mobilenet_v2": "MobileNetV2: the same with residual connections",
    "resnet18": "ResNet of 8 residual blocks, each of two convolutions",
    "resnet50": "ResNet of 16 residual blocks, each of three convolutions",
    "resnet101": "ResNet of 33 residual blocks, each of three convolutions",
    "densenet121": "DenseNet: each layer of a block gets the outputs of all before it",
}
"""One-line descriptions of the models that share a section."""

ModelConfig = Annotated[
    Annotated[Mlp, Tag("mlp")]
    | Annotated[Cnn, Tag("cnn")]
    | Annotated[SmallImages, Tag("small images")]
    | Annotated[AlexNet, Tag("alexnet")]
    | Annotated[Vgg, Tag("vgg")]
    | Annotated[WideResNet, Tag("wideresnet28_10")]
    | Annotated[SmallInception, Tag("small_inception")]
    | Annotated[Convolutional, Tag("convolutional")]
    | Annotated[Vit, Tag("vit")]
    | Annotated[Lstm, Tag("lstm")]
    | Annotated[Gpt, Tag("gpt")]
    | Annotated[Llama, Tag("llama")]
    | Annotated[CustomModel, Tag(CUSTOM_TAG)],
    name_discriminator(
        "mlp",
        {name: tag for kind, tag in _FAMILIES.items() for name in get_args(kind.__dataclass_fields__["name"].type)},
        custom=True,
    ),
]


def keeps_builder_weights(model: BuiltinModel) -> bool:
    """Return whether ``initialisation`` asks for what the model's builder draws, so that nothing is drawn again."""
    if isinstance(model, Llama):
        return model.initialisation == "normal" and model.init_std is None
    return model.initialisation == "he"


def default_norm(model: BuiltinModel) -> Norm:
    """Return the normalization that a model has if ``norm`` is not given. RMSNorm counts as "layer"."""
    if isinstance(model, TransformerModel):
        return "layer"
    return "batch" if isinstance(model, Vgg | PooledModel) or (isinstance(model, Mlp) and model.batch_norm) else "none"


def effective_norm(model: ModelConfig) -> Norm | None:
    """Return the normalization that a model uses; None for a custom model."""
    return None if isinstance(model, CustomModel) else model.norm or default_norm(model)


# --- the sizes of images that networks take ------------------------------------------------------------

IMAGENET_SIDE: Final = 96
"""From this shorter image side on, in pixels, ``stem: auto`` selects the variant for large images."""

MIN_IMAGE_SIDES: Final[Mapping[str, tuple[int, int]]] = {
    "cvnn": (16, 16),
    "lenet": (12, 12),
    "alexnet": (1, 63),
    **dict.fromkeys(("vgg11", "vgg16", "vgg19"), (32, 32)),
    "densenet121": (8, 29),
}
"""The smallest image side that survives a model's pooling layers, in its variants for small and for large images.
Models that are not listed accept any size. The builders derive the same limits from their layers.
"""


def uses_small_stem(model: AlexNet | Vgg | Convolutional, side: int) -> bool:
    """Return whether images with this shorter side get the model's variant for small images."""
    return side < IMAGENET_SIDE if model.stem == "auto" else model.stem == "cifar"


def min_image_side(model: ModelConfig, side: int) -> int:
    """Return the smallest image side that a model accepts, in the variant that images of ``side`` get."""
    small = not isinstance(model, AlexNet | Vgg | Convolutional) or uses_small_stem(model, side)
    if isinstance(model, AlexNet) and small and model.pool % 2 == 0:
        return 8  # three poolings that round down; those of odd sides round up
    return MIN_IMAGE_SIDES.get(model.name, (1, 1))[0 if small else 1]
