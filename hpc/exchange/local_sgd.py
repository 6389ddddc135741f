"""Uncompressed local SGD: the weights are periodically averaged over all ranks (PerSyn; Blot 2018, algorithm 2).

The default ``local_sgd``, with one bit for each weight, builds on it in ``compressed/local_sgd.py``.
"""

from collections.abc import Iterator, Mapping
from fractions import Fraction
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.flat_buffer import copy_all
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.exchange.messages.exchanged_tensors import (
    UntrainedTensors,
    running_averages,
    same_on_all_ranks,
    zero_optimizer_state,
)
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.flat_weights import FlatWeights, frozen_names
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.strategy import Exchange
from structlearn.hpc.exchange.synchronous_base import SynchronousExchange
from structlearn.hpc.runtime.errors import RunError
from structlearn.methods.exchange import local_sgd
from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms
from structlearn.torch_utils.optimizer_traits import optimizer_traits

if TYPE_CHECKING:
    from structlearn.hpc.comm.coalesce import CoalescedTensors


class OuterOptimizer:
    """SGD with Nesterov momentum whose negative gradient is the ranks' mean change (Douillard et al. 2023).

    With a rate of 1 and no momentum it adds the mean change, which is plain averaging.

    Args:
        weights: the model's trained weights.
        anchor: the weights after the last outer step, the same on all ranks.
        options: the section ``exchange``.
    """

    def __init__(self, weights: FlatWeights, anchor: Tensor, options: local_sgd) -> None:
        self.weights, self.anchor, self._options = weights, anchor, options
        self._velocity = weights.zeros() if options.outer_momentum else None

    @classmethod
    def load(cls, weights: FlatWeights, options: local_sgd, state: Mapping[str, Any]) -> OuterOptimizer:
        """Resume from the :meth:`state_dict` of any number of ranks."""
        outer = cls(weights, weights.zeros(), options)
        used = max((bucket.rows.stop for bucket in weights.buckets), default=0)  # the padding depends on the ranks
        outer.anchor[:used] = state["anchor"][:used]
        if outer._velocity is not None and (velocity := state["velocity"]) is not None:
            outer._velocity[:used] = velocity[:used]
        return outer

    def step(self, rows: slice, change: Tensor) -> Tensor:
        """Move some blocks of the anchor, given the ranks' mean change, which is overwritten. Return the move."""
        lr, momentum = self._options.outer_lr, self._options.outer_momentum
        if self._velocity is not None:
            change.add_(self._velocity[rows].mul_(momentum).add_(change), alpha=momentum)
        self.anchor[rows].add_(change if lr == 1 else change.mul_(lr))
        return change

    def step_from_mean(self) -> None:
        """Step, given that the model holds the ranks' mean weights, and give it the new anchor."""
        self.weights.check_frozen()
        for part in self.weights.parts():
            anchor = self.anchor[part.rows]
            self.step(part.rows, part.zero_padding_(part.blocks.sub_(anchor)))
            part.blocks.copy_(anchor)
            part.store()

    def restructure(self, cut: CutTransform) -> None:
        """Prune the anchor and the momentum, after the model."""
        before, self.weights = self.weights, self.weights.after_cut()
        self.anchor = self.weights.carry(self.anchor, before, cut)
        if self._velocity is not None:
            self._velocity = self.weights.carry(self._velocity, before, cut, is_change=True)

    def state_dict(self) -> dict[str, Any]:
        """Return the anchor and the momentum."""
        return {"anchor": self.anchor, "velocity": self._velocity}


class LocalSgdStrategy(SynchronousExchange):
    """Ranks train independently for some steps, then average their weights and running statistics.

    In the terms of Blot 2018, section 2.3.3.1, the frequency is ``rate``, or 1/tau, and the matrix K is the identity or
    the mean. Ranks average after each step t at which floor(t rate) increases. This depends only on t, so all ranks
    agree, also after a resume.

    ``momentum: keep`` leaves the optimizer's running averages local, as in Blot 2018; ``mix`` averages them with the
    weights; ``reset`` zeroes them. A Schedule-Free optimizer's leads are always averaged, so that both of its weight
    sequences are.

    With ``outer_lr`` or ``outer_momentum`` this is DiLoCo: see :class:`OuterOptimizer`. It also acts on a single rank.

    Args:
        comm: the communicator of all ranks.
        model: this rank's model.
        optimizer: its optimizer.
        config: the section ``exchange``.
        pause_schedule: when the ranks pause.
        seed: the run's seed.
    """

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        optimizer: Optimizer,
        config: local_sgd,
        pause_schedule: PauseSchedule,
        *,
        seed: int,
    ) -> None:
        super().__init__(comm, model, pause_schedule, seed=seed, consensus_every=config.consensus_every)
        self._optimizer, self._momentum = optimizer, config.momentum
        self._rate = Fraction(1, config.tau) if config.tau is not None else Fraction(str(config.rate))  # 0.1 exactly
        if not config.has_outer_step:  # which sets the length of the mean step itself
            self.mixing_steps = float(1 / self._rate)
        self._buffer: CoalescedTensors | None = None
        self._options, self._needs_anchor = config, config.has_outer_step
        self._outer: OuterOptimizer | None = None
        self._frozen = frozen_names(model)

    @property
    def has_other_weights(self) -> bool:
        """Whether there are other ranks, or an outer optimizer."""
        return super().has_other_weights or self._needs_anchor

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or resume after a pause. Collective."""
        super().resume(epoch, step)
        if self._needs_anchor and self._outer is None:
            weights = self._flat_weights()
            self._outer = OuterOptimizer(weights, weights.common(self.comm), self._options)

    def _flat_weights(self) -> FlatWeights:
        return FlatWeights(self.model, self.comm.size, self._frozen)

    def restructure(self, carry: CutTransform) -> None:
        """Prune the outer optimizer, and discard the buffer, which no longer fits the pruned model."""
        super().restructure(carry)
        self._buffer = None
        if self._outer is not None:
            self._outer.restructure(carry)

    def reset_to_model(self) -> None:
        """Start the outer optimizer from the new weights, at the next :meth:`resume`."""
        self._outer = None

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including that of the outer optimizer."""
        return super().state_dict() | ({} if self._outer is None else {"outer": self._outer.state_dict()})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned."""
        super().load_state_dict(state)
        self._load_outer_state(state)

    def inherit_states(self, states: Iterator[Mapping[str, Any]], ranks: int) -> None:
        """Keep the outer optimizer, which was the same on all ranks."""
        if self._needs_anchor:
            self._load_outer_state(next(states))

    def _load_outer_state(self, state: Mapping[str, Any]) -> None:
        if self._needs_anchor and "outer" in state:
            self._outer = OuterOptimizer.load(self._flat_weights(), self._options, state["outer"])

    def _is_due(self, step: int) -> bool:
        return int(step * self._rate) > int((step - 1) * self._rate)

    def _exchanges_after(self, step: int) -> bool:
        return self._is_due(step)

    def synchronize(self, step: int) -> None:
        """Average the weights and take the outer step, if that is due."""
        if not self._is_due(step):
            return
        if self.comm.size > 1:
            self._average_weights()
        if self._outer is not None:
            self._outer.step_from_mean()
        if self.comm.size > 1 or self._outer is not None:
            self._update_spectral_norms()

    def _average_weights(self) -> None:
        values = self.rank_local_tensors()
        same = self._find_constants(values)
        constants = [each.clone() for each in same]
        if self._buffer is None:
            optimizer_traits(self._optimizer).init_state()
        values += running_averages(self._optimizer, required_only=self._momentum != "mix")
        if self._momentum == "reset":
            zero_optimizer_state(self._optimizer)
        if self._buffer is None:  # lazily: the optimizer has no state before its first step
            self._buffer = self._coalesce(values)
            self._check_same_numel(self._buffer.numel)
        self._average(self._buffer, values, "average weights")
        copy_all(same, constants)
        self.counters.count_all_reduce(self._buffer.nbytes)

    def _find_constants(self, values: list[Tensor]) -> list[Tensor]:
        """Return the constants among values. Skipping BatchNorms in training mode saves most models a collective."""
        norms = [norm for norm in tracking_batch_norms(self.model).values() if norm.training]
        untrained = UntrainedTensors(
            self.model, (each for norm in norms for each in (norm.running_mean, norm.running_var))
        )
        return same_on_all_ranks([each for each in values if each in untrained], self.comm)

    def _check_same_numel(self, numel: int) -> None:
        """Verify that all ranks average the same state: a parameter unused on one rank has no momentum there."""
        counts = self.comm.all_gather(numel, "compare what is averaged")
        if len(set(counts)) > 1:
            raise RunError(
                f"the ranks would average {counts} numbers: some parameters are unused on some ranks, so their "
                f"optimizers hold different state; use exchange.momentum: keep"
            )


def build_strategy(
    config: Config, comm: Communicator, model: nn.Module, optimizer: Optimizer, pause_schedule: PauseSchedule
) -> Exchange:
    """Build the strategy for a configuration."""
    assert isinstance(config.exchange, local_sgd)
    return LocalSgdStrategy(comm, model, optimizer, config.exchange, pause_schedule, seed=config.seed)
