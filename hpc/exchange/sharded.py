"""Groups of ranks that each share one model (``compute.shard``), and train together by another strategy.

FSDP2 averages the gradients within a group. Between groups, the k-th ranks of all groups exchange their shards, as if
these were a model of their own.
"""

from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain, compress, islice
from typing import Any

import torch
from torch import Tensor, nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.flat_buffer import copy_all
from structlearn.hpc.comm.shard_groups import ShardGroups
from structlearn.hpc.exchange.messages.exchanged_tensors import mixed_buffers
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.gradient_buckets import any_over_ranks
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.shared_buffers import SharedBuffers
from structlearn.hpc.exchange.strategy import Exchange
from structlearn.torch_utils.shards import from_rows, local_shard, take_usage


class ShardedExchange(Exchange):
    """Pauses all ranks together, and averages their buffers. Gradients or weights go through the inner strategy.

    Args:
        comm: the communicator of all ranks.
        model: the sharded model.
        pause_schedule: when the ranks pause.
        groups: how the ranks are grouped.
        build: returns the strategy between the groups, for a model.
    """

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        pause_schedule: PauseSchedule,
        groups: ShardGroups,
        build: Callable[[nn.Module], Exchange],
    ) -> None:
        super().__init__(comm, model, pause_schedule)
        self.shard_comm, self._groups, self._build = groups.within, groups, build
        self._inner = self._build_inner()
        self._inner.counters = self.counters
        self.mixing_steps = self._inner.mixing_steps

    @abstractmethod
    def _build_inner(self) -> Exchange:
        """Return the strategy between the groups, for the model's present shapes."""

    def after_step(self, step: int) -> None:
        """Let the groups communicate."""
        self._inner.after_step(step)

    def rank_local_tensors(self) -> list[Tensor]:
        """Return the buffers, which are not sharded."""
        return mixed_buffers(self.model)

    def reset_to_model(self) -> None:
        """Restart the inner strategy."""
        self._inner.reset_to_model()

    def state_dict(self) -> dict[str, Any]:
        """Return the state. That of the inner strategy fits only the same shards."""
        return {**super().state_dict(), "shard": self.shard_comm.size, "of_shard": self._inner.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned."""
        super().load_state_dict(state)
        self._inner.load_state_dict(state["of_shard"])
        self.counters = self._inner.counters

    def inherit_states(self, states: Iterator[Mapping[str, Any]], ranks: int) -> None:
        """Inherit from the ranks that had this shard. With groups of another size, the strategy starts again."""
        size = self.shard_comm.size
        of_shard = islice(states, self.shard_comm.rank, None, size)
        first = next(of_shard, {})
        if first.get("shard") == size:
            self._inner.inherit_states((state["of_shard"] for state in chain([first], of_shard)), ranks // size)

    def close(self) -> None:
        """Shut down. Collective."""
        self._inner.close()
        super().close()


class ShardedSync(ShardedExchange):
    """The groups average their gradients after the last backward pass of each step."""

    replicated = True

    def _build_inner(self) -> Exchange:
        self._parameters = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        self._shards = nn.ParameterList(map(local_shard, self._parameters))
        return self._build(self._shards)

    def after_backward(self) -> None:
        """Average the shards of the gradients over the groups. A parameter that no rank has used gets none."""
        used = [take_usage(parameter) for parameter in self._parameters]
        if self.comm.start_max(int(not all(used)), "ask for unused parameters").wait():
            used = any_over_ranks(self.comm, used, "agree on unused parameters")
        for parameter, is_used in zip(self._parameters, used, strict=True):
            if not is_used:
                parameter.grad = None
            elif parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
        if self._inner.comm.size == 1:
            return
        shards = list(compress(self._shards, used))
        gradients = [local_shard(parameter.grad) for parameter in compress(self._parameters, used)]
        for shard, gradient in zip(shards, gradients, strict=True):
            shard.grad = gradient
        self._inner.after_backward()
        copy_all(gradients, [shard.grad for shard in shards])
        self._shards.zero_grad()

    def restructure(self, carry: CutTransform) -> None:
        """Build the inner strategy again. PowerSGD loses its residuals, since rows have moved to other ranks."""
        super().restructure(carry)
        self._inner.close()
        self._inner = self._build_inner()
        self._inner.counters = self.counters


class ShardedLocalSgd(ShardedExchange):
    """The groups train independently for some steps, then average their weights."""

    def _build_inner(self) -> Exchange:
        self._remember_shapes()
        self.buffers = SharedBuffers(self.shard_comm, self.model)  # between the groups, the inner strategy shares them
        return self._build(self.model)

    def after_backward(self) -> None:
        """Let the inner strategy correct the shards of the gradients."""
        self._inner.loss_scale = self.loss_scale
        self._inner.after_backward()

    def share_buffers(self, step: int, *, has_trained: bool = True) -> None:
        """Match the buffers within the group after every step, and between the groups when they exchange."""
        super().share_buffers(step, has_trained=has_trained)
        self._inner.share_buffers(step, has_trained=has_trained)

    def _exchanges_after(self, step: int) -> bool:
        return True

    def _remember_shapes(self) -> None:
        self._shapes = {name: parameter.shape for name, parameter in self.model.named_parameters()}

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or resume after a pause. Collective."""
        super().resume(epoch, step)
        self._inner.resume(epoch, step)

    def quiesce(self) -> None:
        """Complete all transfers, and add up the consensus errors of the shards. Collective."""
        super().quiesce()
        self.buffers.take_from_source()
        self._inner.quiesce()
        by_shard = self.shard_comm.all_gather(self._inner.consensus_errors, "add up the consensus errors")
        for parts in zip(*by_shard, strict=True):
            self.consensus_errors.append((parts[0][0], sum(error for _, error in parts)))
        self._inner.consensus_errors.clear()

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Temporarily load the mean of the groups. Collective."""
        with self._inner.consensus(), super().consensus():
            yield

    def merge_weight_averages(self, values: list[Tensor]) -> None:
        """Merge the averages that the groups have loaded. Collective."""
        self._inner.merge_weight_averages(self._inner.rank_local_tensors())
        super().merge_weight_averages(values)

    def restart_from_workers(self) -> None:
        """Give all groups the mean of their weights. Collective."""
        self._inner.restart_from_workers()

    def restructure(self, carry: CutTransform) -> None:
        """Prune the anchor, the momentum and the residual. Collective within a group."""
        super().restructure(carry)
        self._inner.restructure(_ShardCut(carry, self._shapes, self._groups))
        self._remember_shapes()


class _ShardCut(CutTransform):
    """Applies a cut to this rank's rows of a tensor, and returns its new rows."""

    def __init__(self, whole: CutTransform, shapes: dict[str, torch.Size], groups: ShardGroups) -> None:
        self._whole, self._shapes, self._mesh = whole, shapes, groups.mesh

    def carry(self, name: str, value: Tensor, *, shifted: bool = True) -> Tensor:
        sharded = from_rows(value, self._shapes[name], self._mesh)
        return local_shard(self._whole.carry(name, sharded, shifted=shifted))
