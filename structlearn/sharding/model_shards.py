"""Shard a model with FSDP2, and again after each cut.

`fully_shard` fixes the shapes of a module's parameters, cannot be undone, and takes each module only once. So it is
applied to proxies, which pass its hooks and its parameters on to the model. After a cut, new proxies replace them. The
model keeps its classes, and between steps its parameters are the objects that the optimizer and the methods hold.

Rejected: building a new model after each cut, which all hooks and references would have to follow.
"""

import gc
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard, register_fsdp_forward_method
from torch.distributed.tensor import Shard, distribute_tensor
from torch.optim import Optimizer

from structlearn.sharding.blocks import CannotShardError
from structlearn.torch_utils.example_inputs import argument_tensors
from structlearn.torch_utils.model_hooks import EagerHook
from structlearn.torch_utils.restore_state import override_attribute
from structlearn.torch_utils.shards import full_tensor, is_sharded, note_usage, shard_like
from structlearn.torch_utils.spectral_norm import spectral_norms
from structlearn.torch_utils.traffic import count_all_gather, count_all_reduce

Owners = dict[nn.Parameter, list[tuple[nn.Module, str]]]
"""The modules that hold each parameter, with its name in each."""


class _Proxy(nn.Module):
    """Stands for some parameters of a module, which FSDP2 then gathers around the calls of that module."""

    def __init__(self, module: nn.Module, owners: Owners, hooks: ExitStack, mesh: DeviceMesh) -> None:
        super().__init__()
        self.originals = {f"parameter{number}": parameter for number, parameter in enumerate(owners)}
        self._owners, self._hooks, self._mesh = owners, hooks, mesh
        self._watched: dict[str, nn.Parameter] = {}
        self._add_pre_hook, self._add_hook = module.register_forward_pre_hook, module.register_forward_hook

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if isinstance(value, nn.Parameter):
            for module, key in self._owners[self.originals[name]]:
                setattr(module, key, value)
            if not is_sharded(value):
                count_all_gather(value.nbytes, self._mesh.size())
                if value.requires_grad:
                    self._watch_usage(name, value)

    def _watch_usage(self, name: str, gathered: nn.Parameter) -> None:
        original = self.originals[name]
        note_usage(original, is_used=False)
        if self._watched.get(name) is not gathered:
            self._watched[name] = gathered
            gathered.register_post_accumulate_grad_hook(lambda _: self._note_gradient(original))

    def _note_gradient(self, original: nn.Parameter) -> None:
        note_usage(original, is_used=True)
        # FSDP is about to reduce-scatter it. gloo does that by an all-reduce.
        count = count_all_reduce if self._mesh.device_type == "cpu" else count_all_gather
        count(original.numel() * original.element_size(), self._mesh.size())

    def register_forward_pre_hook(self, hook: Callable[..., Any], **options: Any) -> Any:
        return self._hooks.enter_context(self._add_pre_hook(EagerHook(hook), **options))

    def register_forward_hook(self, hook: Callable[..., Any], **options: Any) -> Any:
        return self._hooks.enter_context(self._add_hook(EagerHook(hook), **options))

    def call(self, function: Callable[[], Any]) -> Any:
        return function()

    def shard(self, policy: MixedPrecisionPolicy) -> None:
        for name, parameter in self.originals.items():
            self.register_parameter(name, nn.Parameter(full_tensor(parameter), parameter.requires_grad))
        fully_shard(self, mesh=self._mesh, mp_policy=policy)
        for name, parameter in self.originals.items():
            torch.utils.swap_tensors(parameter, self.get_parameter(name))
        self.load_state_dict(self.originals, strict=False, assign=True)


class ModelShards:
    """Moves a model from the host to the devices of a mesh, block by block. All methods are collective.

    Args:
        model: The model, on the host, with the same weights on all ranks.
        mesh: The ranks that share it.
        precision: With 16 bits, the blocks' matrices are gathered in these, and the model always runs under autocast.
            Autocast alone would keep its copies of all of them until the backward pass.

    Raises:
        CannotShardError: FSDP2 cannot shard the model.
    """

    def __init__(self, model: nn.Module, mesh: DeviceMesh, precision: torch.dtype = torch.float32) -> None:
        _check_model(model)
        self.mesh, self._model, self._precision = mesh, model, precision
        self.blocks: list[nn.Module] = []
        self.call_order = 0
        """A hash of the order of all calls of blocks. If ranks differ in it, they have mixed up their shards."""
        self._root: Any = None
        self._is_in_call = False
        self._hooks, self._autocast = ExitStack(), ExitStack()

    def apply(self, blocks: list[str], optimizer: Optimizer) -> None:
        """Give the model and its optimizer new, sharded parameters. Each named block is gathered as one."""
        self.blocks = [self._model.get_submodule(name) for name in blocks]
        moved = {buffer: buffer.to(self.mesh.device_type) for buffer in self._model.buffers()}
        for parameter in self._model.parameters():
            sharded = distribute_tensor(parameter.detach().contiguous(), self.mesh, [Shard(0)], src_data_rank=None)
            moved[parameter] = nn.Parameter(sharded.clone(), parameter.requires_grad)
        for module in self._model.modules():
            for named in (module.named_parameters, module.named_buffers):
                for name, tensor in list(named(recurse=False, remove_duplicate=False)):
                    setattr(module, name, moved[tensor])
        for group in optimizer.param_groups:
            group["params"][:] = [moved[parameter] for parameter in group["params"]]
            if group.get("fused") and "betas" not in group:  # only Adam's fused kernel takes sharded tensors
                group.update(fused=False, foreach=True)
        for old in list(optimizer.state):  # Adagrad has its state from the start
            state = optimizer.state[moved[old]] = optimizer.state.pop(old)
            state.update({key: shard_like(value, moved[old]) for key, value in state.items() if value.dim()})
        self._shard()

    def call(self, function: Callable[[], Any]) -> Any:
        """Run a function as if it were the model's `forward`, so that it may call parts of the model."""
        with override_attribute(self, "_is_in_call", value=True):
            result = self._root.call(function)
        self._after_call()
        if any(map(is_sharded, argument_tensors((result,)))):
            raise CannotShardError("it computes with sharded weights; do that in the model's forward")
        return result

    def reshard(self) -> None:
        """Free what a forward pass has gathered for a backward pass that will not come."""
        self._root.reshard()

    @contextmanager
    def changing_shapes(self) -> Iterator[None]:
        """Let the block resize the sharded parameters. It may not call the model."""
        self._hooks.close()
        self._root = None
        gc.collect()  # FSDP's state has cycles, and holds the memory of the old shards
        yield
        self._shard()

    @torch.no_grad()
    def _shard(self) -> None:
        owners: Owners = defaultdict(list)
        for module in self._model.modules():
            for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
                if parameter.numel():  # not those of a removed block
                    owners[parameter].append((module, name))
        policy = MixedPrecisionPolicy()
        if self._precision != torch.float32:
            policy = MixedPrecisionPolicy(self._precision, torch.float32, cast_forward_inputs=False)
        proxies = nn.ModuleList()
        for block in self.blocks:
            own = {parameter: owners.pop(parameter) for parameter in self._gathered_with(block) if parameter in owners}
            if own:
                proxy = _Proxy(block, own, self._hooks, self.mesh)
                proxy.register_forward_hook(_copy_if_view)
                proxy.shard(policy)
                proxy.register_forward_pre_hook(partial(self._note_call, len(proxies)))
                proxies.append(proxy)
        self._root = _Proxy(self._model, owners, self._hooks, self.mesh)
        self._root.blocks = proxies
        self._root.register_forward_hook(_copy_if_view)
        self._root.shard(MixedPrecisionPolicy())
        register_fsdp_forward_method(self._root, "call")
        if hasattr(self._root, "set_reduce_scatter_unused_params"):  # else ranks with other experts mix their gradients
            self._root.set_reduce_scatter_unused_params(True)
        self._root.register_forward_pre_hook(self._before_call)
        self._root.register_forward_hook(self._after_call, always_call=True)

    def _gathered_with(self, block: nn.Module) -> list[nn.Parameter]:
        """Return a block's parameters; with 16 bits not the vectors, which a BatchNorm needs in float32."""
        return [
            parameter for parameter in block.parameters() if self._precision == torch.float32 or parameter.dim() > 1
        ]

    def _note_call(self, block: int, *_: Any) -> None:
        self.call_order = hash((self.call_order, block))

    def _before_call(self, *_: Any) -> None:
        if self._precision != torch.float32:
            self._autocast.enter_context(torch.autocast(self.mesh.device_type, self._precision))

    def _after_call(self, *_: Any) -> None:
        self._autocast.close()
        if not torch.is_grad_enabled() and not self._is_in_call:
            self.reshard()


def _copy_if_view(module: nn.Module, arguments: Any, output: Any) -> Any:
    """Copy outputs that are views. Changing one in place would drop FSDP's backward hook, and weights are freed."""
    if type(output) in {tuple, list}:
        return type(output)(_copy_if_view(module, arguments, entry) for entry in output)
    is_view = isinstance(output, Tensor) and output._base is not None  # noqa: SLF001
    return output.clone() if is_view else output


def _check_model(model: nn.Module) -> None:
    if spectral_norms(model):
        raise CannotShardError("it has spectral norm")
    for name, module in model.named_modules():
        if isinstance(module, nn.RNNBase):
            raise CannotShardError(f"{name or 'it'} is recurrent")
        if getattr(module, "sparse", False) is True:
            raise CannotShardError(f"{name} has sparse gradients")
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm is not None:
            raise CannotShardError(f"{name} has max_norm")
    for name, parameter in model.named_parameters():
        if not parameter.dim() or parameter.is_complex():
            raise CannotShardError(f"{name} is a scalar or complex, and only real tensors with an axis can be split")
