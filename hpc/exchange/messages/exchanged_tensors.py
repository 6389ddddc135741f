"""Which tensors ranks exchange: weights, float buffers and optimizer state, and which of them are constants."""

import zlib
from collections import Counter
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Final

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.flat_buffer import storage_address, transfer_dtype
from structlearn.hpc.exchange.messages.buffer_kinds import unmixed_buffers, unmixed_names
from structlearn.torch_utils.averaging_rules import averaged_buffers, is_averaged, keeping_constants, real_view
from structlearn.torch_utils.combined_optimizer import optimizer_parts
from structlearn.torch_utils.model_traits import ModelTraits
from structlearn.torch_utils.optimizer_traits import OptimizerTraits, optimizer_traits
from structlearn.torch_utils.shards import local_shard

_LEFT_OUT: Final = "structlearn_left_out"


def leave_out_of_exchange(parameter: nn.Parameter) -> None:
    """Mark a parameter that is the same on all ranks and is never trained, so that no strategy sends it.

    Lacking ``requires_grad`` is not enough: a model may update such a parameter itself, as a momentum encoder does.
    """
    setattr(parameter, _LEFT_OUT, True)


def is_left_out(parameter: nn.Parameter) -> bool:
    """Return whether :func:`leave_out_of_exchange` has marked a parameter."""
    return hasattr(parameter, _LEFT_OUT)


def weights_and_buffers(model: nn.Module) -> list[torch.Tensor]:
    """Return real views of the tensors that are sent: parameters and buffers (BatchNorm's running statistics)."""
    return [*named_weights(model).values(), *float_buffers(model)]


def named_weights(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return real views of the parameters that are sent, by name."""
    return {
        name: real_view(each) for name, each in model.named_parameters() if is_averaged(each) and not is_left_out(each)
    }


def float_buffers(model: nn.Module) -> list[torch.Tensor]:
    """Return the buffers that are sent (BatchNorm's running statistics), which each rank updates locally."""
    return list(named_float_buffers(model).values())


def named_float_buffers(model: nn.Module, left_out: Container[str] = ()) -> dict[str, torch.Tensor]:
    """Return real views of the buffers that are sent, by name.

    The :func:`unmixed_buffers` must not be mixed, and a tied buffer must not be mixed twice. They are replaced by
    copies instead of being left out, because the center variable in existing checkpoints has a slot for each.
    """
    unmixed = unmixed_buffers(model)
    found = {}
    for name, buffer in averaged_buffers(model).items():
        if name in left_out:
            continue
        found[name] = real_view(buffer).clone() if buffer in unmixed else real_view(buffer)
        unmixed.add(buffer)
    return found


def mixed_buffers(model: nn.Module) -> list[torch.Tensor]:
    """Return the :func:`float_buffers` without copies of custom ones, for a message that needs no fixed layout."""
    return list(named_float_buffers(model, left_out=unmixed_names(model)).values())


def summed_tensors_of(model: nn.Module) -> Callable[[], list[torch.Tensor]]:
    """Return a function that lists what replicas sum beside their gradients: the likelihoods of Alrao's heads."""
    wrappers = [module for module in model.modules() if isinstance(module, ModelTraits)]
    return lambda: [tensor for wrapper in wrappers for tensor in wrapper.summed_tensors()]


class BufferBindings:
    """Keeps a model's buffers in the storage that a strategy holds views of.

    A module may update a statistic by assignment, ``self.mean = 0.9 * self.mean + ...``, which creates a new tensor.
    """

    def __init__(self, model: nn.Module) -> None:
        buffers, modules = averaged_buffers(model), dict(model.named_modules())
        owners = Counter(buffers.values())
        untied = [(*name.rpartition("."), buffer) for name, buffer in buffers.items() if owners[buffer] == 1]
        self._bindings = [(modules[path], name, buffer) for path, _, name, buffer in untied]

    @torch.no_grad()
    def restore(self) -> None:
        """Copy each reassigned buffer into its original tensor, and bind that to the module again."""
        for module, name, earlier in self._bindings:
            now = getattr(module, name, None)
            if now is not earlier and now is not None and (now.shape, now.dtype) == (earlier.shape, earlier.dtype):
                setattr(module, name, earlier.copy_(now))


def message_dtype(model: nn.Module, values: list[torch.Tensor]) -> torch.dtype:
    """Return the dtype in which values of a model are sent; float64 if it trains any weight in that precision."""
    double = any(each.requires_grad and each.dtype.to_real() == torch.float64 for each in model.parameters())
    return torch.float64 if double else transfer_dtype(values)


def running_averages(optimizer: Optimizer, *, required_only: bool = False) -> list[torch.Tensor]:
    """Return the optimizer state that has the shape of its parameter: momentum, second moments."""
    return [
        value for values in averages_by_parameter(optimizer, required_only=required_only).values() for value in values
    ]


def averages_by_parameter(optimizer: Optimizer, *, required_only: bool = False) -> dict[int, list[torch.Tensor]]:
    """Return the running averages, keyed by their parameter's ``data_ptr``, which flat views of it share."""
    return {
        local_shard(parameter).data_ptr(): averages_of(optimizer, parameter, required_only=required_only)
        for group in optimizer.param_groups
        for parameter in group["params"]
    }


def averages_of(optimizer: Optimizer, parameter: torch.Tensor, *, required_only: bool = False) -> list[torch.Tensor]:
    """Return the running averages of one parameter.

    Args:
        optimizer: the optimizer.
        parameter: one of its parameters.
        required_only: return only the optimizer's ``exchanged_state``, which must always be mixed with the weights.
    """
    state = optimizer.state.get(parameter, {})
    if required_only or parameter.dim() == 0:  # a scalar's other state cannot be told from a step count
        return [real_view(state[key]) for key in optimizer_traits(optimizer).exchanged_state if key in state]
    if isinstance(optimizer, OptimizerTraits) and not optimizer.can_average_state():
        return []
    averages = [value for value in state.values() if isinstance(value, torch.Tensor) and value.shape == parameter.shape]
    return [real_view(value) for value in averages if is_averaged(value)]


def init_optimizer_state(optimizer: Optimizer) -> None:
    """Make the optimizer allocate its state, as zeros, if it has not stepped yet."""
    if all(getattr(part, "state", None) for part in optimizer_parts(optimizer)):
        return
    rates = [group.get("lr") for group in optimizer.param_groups]
    for group in optimizer.param_groups:
        group["lr"] = 0.0
        for parameter in group["params"]:
            parameter.grad = torch.zeros_like(parameter)
    optimizer.step()
    optimizer.zero_grad(set_to_none=True)
    zero_optimizer_state(optimizer)  # undo the effect of weight decay, and the step count
    for group, rate in zip(optimizer.param_groups, rates, strict=True):
        group["lr"] = rate


def zero_optimizer_state(optimizer: Optimizer) -> None:
    """Zero all optimizer state, including the step count that Adam uses for bias correction."""
    state = [value for parts in optimizer.state.values() for value in parts.values() if isinstance(value, torch.Tensor)]
    if state:
        torch.foreach.zero_(list(map(local_shard, state)))


class UntrainedTensors:
    """The set of tensors that may be constants: views of buffers and of frozen parameters.

    Mixing must leave constants unchanged, by the rule of :mod:`structlearn.torch_utils.averaging_rules`.

    Args:
        model: the model in its current shape.
        changing: other tensors that are known to change, such as an optimizer's running averages.
    """

    def __init__(self, model: nn.Module, changing: Iterable[torch.Tensor] = ()) -> None:
        trained = [each for each in model.parameters() if each.requires_grad]
        self._changing = {storage_address(each) for each in (*trained, *changing)}

    def __contains__(self, tensor: object) -> bool:
        return isinstance(tensor, torch.Tensor) and storage_address(tensor) not in self._changing

    def keeping_constants(
        self, tensors: Sequence[torch.Tensor], others: Sequence[torch.Tensor]
    ) -> AbstractContextManager[None]:
        """Return a context for mixing ``tensors`` with ``others``, which restores the constants on exit."""
        chosen = [index for index, each in enumerate(tensors) if each in self]
        return keeping_constants([tensors[index] for index in chosen], [others[index] for index in chosen])


def checksum(tensor: torch.Tensor) -> int:
    """Return the CRC-32 of a dense tensor's bytes. Waits for the device."""
    values = tensor.detach().cpu().resolve_conj().contiguous().view(-1)
    return zlib.crc32(values.as_strided(values.shape, (1,)).view(torch.uint8).numpy().data)


def same_on_all_ranks(tensors: Sequence[torch.Tensor], comm: Communicator) -> list[torch.Tensor]:
    """Return the tensors that are bit-identical on all ranks, by checksum. Collective, unless the list is empty."""
    if not tensors:
        return []
    own = [checksum(each) for each in tensors]
    by_tensor = zip(*comm.all_gather(own, "compare buffers"), strict=True)
    return [tensor for tensor, checksums in zip(tensors, by_tensor, strict=True) if len(set(checksums)) == 1]
