"""Update the size attributes of layers (`out_features`, `groups`, ...) after their tensors were pruned."""

from torch import nn
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.modules.conv import _ConvNd

from structlearn.structure.cut import Cut
from structlearn.structure.recurrent_state.state_hook import cut_state_argument
from structlearn.structure.residual_blocks import Skip, is_inside, is_removed
from structlearn.structure.size_attributes import unshare_holders
from structlearn.torch_utils.attention import resize_attention
from structlearn.torch_utils.transposed_linear import TransposedLinear


def update_layer_sizes(model: nn.Module, cut: Cut) -> None:
    """Update the size attributes of all layers whose tensors a cut has changed, and skip the blocks that it removes."""
    modules = dict(model.named_modules())
    for name, block in cut.blocks.items():
        everywhere = model.named_modules(remove_duplicate=False)
        shared = {id(each) for key, each in everywhere if not is_inside(f"{key}.", name)}  # such as one activation
        for module in modules[name].modules():
            if module is modules[name] or id(module) not in shared or any(True for _ in module.parameters()):
                module.forward = Skip(block.outputs)
        for parameter in modules[name].parameters():  # DistributedDataParallel would wait for their gradients
            parameter.requires_grad_(False).grad = None
    for name in dict.fromkeys(name.rpartition(".")[0] for name in cut.names):
        if not is_removed(modules[name]):
            set_sizes(modules[name], depthwise=f"{name}.weight" in cut.along)
    unshare_holders(model, [each.place for each in cut.attributes])
    for attribute, value in cut.attributes.items():
        attribute.place.write(model, value)
    resize_attention(model)
    _cut_states(model, cut)


def _cut_states(model: nn.Module, cut: Cut) -> None:
    for state in cut.states:
        kept = cut.kept_entries(state.tensor, state.axis)
        if kept is not None:
            cut_state_argument(model.get_submodule(state.module), state.argument, kept.tolist())


def set_sizes(module: nn.Module, *, depthwise: bool) -> None:  # noqa: C901, PLR0912  a case for each kind of layer
    """Set a layer's attributes to the sizes of its weights: `out_features`, `num_features`, `groups`, ...

    Args:
        module: The layer.
        depthwise: Whether it is a convolution that loses groups, not channels of each group.
    """
    _reapply_prune_masks(module)
    match module:
        case nn.Linear():
            module.out_features, module.in_features = module.weight.shape
        case nn.Bilinear():
            module.out_features, module.in1_features, module.in2_features = module.weight.shape
        case TransposedLinear():
            module.nx, module.nf = module.weight.shape
        case _ConvNd():
            _set_conv_sizes(module, depthwise=depthwise)
        case _NormBase():
            values = module.weight if module.weight is not None else module.running_mean
            if values is not None:
                module.num_features = len(values)
        case nn.GroupNorm() if module.weight is not None:  # the trial cut finds whether `num_groups` follows
            module.num_channels = len(module.weight)
        case nn.LayerNorm() | nn.RMSNorm() if module.weight is not None:
            module.normalized_shape = tuple(module.weight.shape)
        case nn.PReLU():
            module.num_parameters = len(module.weight)
        case nn.Embedding() | nn.EmbeddingBag():
            module.embedding_dim = module.weight.shape[1]
        case nn.RNNBase():
            _set_rnn_sizes(module)
        case nn.RNNCellBase():
            module.input_size, module.hidden_size = module.weight_ih.shape[1], module.weight_hh.shape[1]
        case _:
            pass


def _reapply_prune_masks(module: nn.Module) -> None:
    """Recompute weights masked by `torch.nn.utils.prune`, which caches the product of weight and mask."""
    for key, original in module._parameters.items():  # noqa: SLF001  named_parameters(recurse=False) is slow
        name = key.removesuffix("_orig")
        if name != key and original is not None and hasattr(module, f"{name}_mask"):
            setattr(module, name, original * getattr(module, f"{name}_mask"))


def _set_rnn_sizes(module: nn.RNNBase) -> None:
    weights = dict(module.named_parameters(recurse=False))
    rows, columns = weights["weight_ih_l0"].shape
    module.input_size = columns
    module.hidden_size = rows // {"LSTM": 4, "GRU": 3}.get(module.mode, 1)
    if module.proj_size:
        module.proj_size = len(weights["weight_hr_l0"])
    module.flatten_parameters()


def _set_conv_sizes(module: _ConvNd, *, depthwise: bool) -> None:
    first, second = module.weight.shape[:2]
    outputs_per_group = module.out_channels // module.groups  # outputs of a group
    if module.transposed:
        module.in_channels, module.groups = first, first if depthwise else module.groups
        module.out_channels = second * module.groups
    else:
        module.out_channels, module.groups = first, first // outputs_per_group if depthwise else module.groups
        module.in_channels = second * module.groups
