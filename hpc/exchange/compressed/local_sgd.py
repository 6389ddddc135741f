"""The default local SGD, which averages compressed changes of the weights while the next steps run.

A round is applied after a fixed number of steps, and a pause only completes its transfer. If it were applied on arrival
or at a pause, results would depend on timing and on checkpoints.

The mean of the compressed blocks is non-blocking, with error feedback. The error usually waits in a residual. If it
stays in the weights, as under gossip, the CNN of experiments/methods/slow_link needs 9 % more steps (nine seeds).

A pruner that waits for weights to vanish needs it there all the same. A sign moves each weight by the magnitude of its
block, so the weights of unused units would stay about a step away from zero, equally on all ranks. Rejected: adding the
residuals only where units are judged, with which ScaLP needed three to five times the strength (three seeds); and
keeping the error of a shard's sum in the residual, which on 4 and 8 ranks was no better than keeping all of it there.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator, uses_nccl
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.exchange.compressed.codecs import CODECS
from structlearn.hpc.exchange.compressed.compressed_mean import CompressedMean, poll_during_backward
from structlearn.hpc.exchange.compressed.corrected_exchange import CorrectedExchange
from structlearn.hpc.exchange.compressed.rounds import LocalSgdPass, Rounds, decode_sum
from structlearn.hpc.exchange.local_sgd import LocalSgdStrategy
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.flat_weights import FlatWeights
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.messages.weight_parts import Part
from structlearn.hpc.exchange.strategy import Exchange
from structlearn.methods.exchange import local_sgd

_LABEL: Final = "average compressed changes of the weights"


@dataclass
class _Round:
    """An averaging that has started, and has not been applied to the weights."""

    step: int
    """The step after which it started."""
    summands: Tensor
    """See :attr:`CompressedMean.summands`."""
    transfer: CompressedMean | None = None
    """None once it is complete."""


class CompressedLocalSgdStrategy(CorrectedExchange, LocalSgdStrategy):
    """Local SGD with compression, error feedback and overlap.

    All ranks hold the same *anchor*. A round moves each rank's change, its weights minus the anchor, into its residual,
    and starts a :class:`CompressedMean` of the residuals. The rank keeps training. After ``delay`` steps it replaces
    its own change by the mean, in its weights, and adds the mean to the anchor. So the anchor plus the ranks' mean
    residual is exactly what averaging without compression would give for the same changes.

    A round is applied after a fixed step, not when it arrives, and a pause only completes its transfer. Results
    therefore depend neither on timing nor on checkpoints. Only a cut applies a round early.

    With ``error_in_weights``, applying a round also moves the rank's residual into its weights, where it is a part of
    the next change. The mean of the ranks' weights then has no error of compression at any time.

    The other arguments are those of :class:`LocalSgdStrategy`.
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
        error_in_weights: bool = False,
    ) -> None:
        super().__init__(comm, model, optimizer, config, pause_schedule, seed=seed)
        self._codec, self._group = CODECS[config.compress], comm.open_all_to_all()
        self._rounds = Rounds(self._codec)
        self._error_in_weights = error_in_weights
        self._needs_anchor |= comm.size > 1
        self._delay = config.delay_steps
        self._residual: Tensor | None = None
        self._change = torch.empty(0)
        """This rank's change in the latest round. It is rounded to bfloat16; the rest stays in the weights."""
        self._round: _Round | None = None
        device = next(model.parameters()).device
        self._nccl_stream = torch.cuda.Stream(device) if uses_nccl(comm, device) else None

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or resume after a pause. Collective."""
        super().resume(epoch, step)
        if self.comm.size == 1:
            return
        if self._residual is None:
            self._residual, self._change = self._weights.zeros(), self._weights.zeros(torch.bfloat16)
        self._rounds = Rounds(self._codec, self._weights.blocks)
        self._remove_hooks()
        self._hooks = poll_during_backward(self.model, self._poll)

    @property
    def _weights(self) -> FlatWeights:
        assert self._outer is not None, "resume() comes before the first step"
        return self._outer.weights

    def _poll(self, _parameter: Tensor | None = None) -> None:
        if self._round is not None and self._round.transfer is not None and self._round.transfer.done():
            self._round.transfer = None

    def synchronize(self, step: int) -> None:
        """Apply the last round and start the next, as far as that is due."""
        if self.comm.size == 1:
            super().synchronize(step)
            return
        self._advance_correction(step)
        if self._is_due(step):
            self._weights.check_frozen()
            self._update_weights(take_change=True)
            self._start_round(step)
        if self._round is not None and self._delay is not None and step >= self._round.step + self._delay:
            self._update_weights(take_change=False)
        self._poll()

    def _start_round(self, step: int) -> None:
        assert self._residual is not None
        transfer = CompressedMean(self._group, self.comm.rank, self.comm.size, self._rounds, self._residual, _LABEL)
        if self._nccl_stream is not None:
            transfer.queue_all(self._nccl_stream)
        self._round = _Round(step, transfer.summands, transfer)
        self.counters.count_all_reduce(transfer.nbytes)

    def _update_weights(self, *, take_change: bool) -> None:
        """Apply the pending round, if there is one, and then perhaps move the rank's change into its residual."""
        self._complete_transfer()
        rounds, work = self._rounds, self._next_pass(take_change=take_change)
        for part in self._weights.parts():
            if self._round is None:
                rounds.local_sgd(part, work)
            elif take_change and part.is_rounded:  # the change is that of the weights as they are stored
                rounds.local_sgd(part, replace(work, take_change=False))
                part.store()
                part.load()
                rounds.local_sgd(part, replace(work, summands=None))
            else:
                rounds.local_sgd(part, work)
                part.store()
        if self._round is not None:
            self._round = None
            self._update_spectral_norms()

    def _next_pass(self, *, take_change: bool) -> LocalSgdPass:
        assert self._outer is not None
        assert self._residual is not None
        return LocalSgdPass(
            anchor=self._outer.anchor,
            residual=self._residual,
            change=self._change,
            summands=None if self._round is None else self._round.summands,
            ranks=self.comm.size,
            error_in_weights=self._error_in_weights,
            take_change=take_change,
            outer_step=self._outer.step if self._options.has_outer_step else None,
        )

    def _complete_transfer(self) -> None:
        if self._round is not None and self._round.transfer is not None:
            with self._count_blocked_time():
                self._round.transfer.wait()
            self._round.transfer = None

    def quiesce(self) -> None:
        """Complete the transfer in flight. Collective."""
        self._complete_transfer()
        super().quiesce()

    def restructure(self, carry: CutTransform) -> None:
        """Prune the residual, and apply the pending round: its bytes do not fit the pruned model."""
        if self._outer is None or self._residual is None:
            super().restructure(carry)
            return
        before, move = self._weights, None
        if self._round is not None:
            move = torch.zeros_like(self._residual, device="cpu")
            for bucket in before.buckets:
                from_zero = Part(bucket.rows, torch.zeros_like(self._residual[bucket.rows]))
                self._rounds.local_sgd(from_zero, self._next_pass(take_change=False))
                move[bucket.rows] = from_zero.blocks
                del from_zero  # before the next is allocated
        super().restructure(carry)
        weights = self._weights
        if move is not None:
            move = weights.carry(move, before, carry, is_change=True)
            for bucket in weights.buckets:
                weights.add_(bucket, move[bucket.rows])
        self._residual = weights.carry(self._residual, before, carry, is_change=True)
        self._change, self._round = weights.zeros(torch.bfloat16), None

    def reset_to_model(self) -> None:
        """Drop the residual and the pending round: they belong to weights that were discarded."""
        super().reset_to_model()
        self._residual = self._round = None

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including the residual and the pending round. Call :meth:`quiesce` first."""
        if self._residual is None:
            return super().state_dict()
        own: dict[str, Any] = {"codec": self._codec.name, "residual": self._residual}
        if self._round is not None:
            own |= {"step": self._round.step, "summands": self._round.summands, "change": self._change}
        return {**super().state_dict(), "compressed": own}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned."""
        super().load_state_dict(state)
        if (own := state.get("compressed")) is None:
            return
        self._residual, self._change = self._weights.zeros().copy_(own["residual"]), self._weights.zeros(torch.bfloat16)
        if "step" in own:
            self._round = _Round(own["step"], own["summands"].to(self._weights.device, copy=True))
            self._change.copy_(own["change"])

    def inherit_states(self, states: Iterator[Mapping[str, Any]], ranks: int) -> None:
        """Add to the weights what the earlier ranks had not applied: their mean residual, and the pending round."""
        weights = self._flat_weights()
        for rank, state in enumerate(states):
            if rank == 0:
                self._load_outer_state(state)
            if "compressed" not in state:
                return
            _add_unapplied(weights, dict(state["compressed"]), ranks)

    def close(self) -> None:
        """Shut down, and remove the hooks from the model. Collective."""
        self._complete_transfer()
        super().close()


def _add_unapplied(weights: FlatWeights, saved: dict[str, Any], ranks: int) -> None:
    for bucket in weights.buckets:
        rest = saved["residual"][bucket.rows]
        if "step" in saved:
            mean = decode_sum(CODECS[saved["codec"]], saved["summands"][:, bucket.rows]).dense() / ranks
            rest = rest + mean - saved["change"][bucket.rows]
        weights.add_(bucket, rest / ranks)


def build_strategy(
    config: Config, comm: Communicator, model: nn.Module, optimizer: Optimizer, pause_schedule: PauseSchedule
) -> Exchange:
    """Build the strategy for a configuration."""
    assert isinstance(config.exchange, local_sgd)
    error_in_weights = config.exchange.compress == "sign" and config.pruning.removes_vanished_units
    return CompressedLocalSgdStrategy(
        comm, model, optimizer, config.exchange, pause_schedule, seed=config.seed, error_in_weights=error_in_weights
    )
