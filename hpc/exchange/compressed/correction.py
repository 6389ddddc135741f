"""The correction of each rank's gradient for data that differ between the ranks (``exchange.correction``).

An optimizer that rescales its gradient turns the mean of the ranks' steps into a vote, which need not follow the
gradient of all samples. So rank i gives its optimizer ``g_i - c_i``, where c_i estimates how its gradient differs from
the ranks' mean, as SCAFFOLD's control variates do (Karimireddy et al. 2020). A *round* updates them::

    q_i = int4(the mean of g_i since the last round - c_i)        c_i += GAIN (q_i - mean_j q_j)

The c_i must sum to zero: a remainder is a gradient that no loss has, and `auto` magnifies it. So each rank books what
it has sent, after rounding, and a round counts on all ranks or on none.

The rounds are independent of the exchange of the weights, and have their own group. Order of a round:

1. After a step, a rank starts its part of a :class:`CompressedMean`. Its backward passes drive the transfer.
2. Synchronous ranks wait for the result before a fixed later gradient, so nothing depends on timing. Asynchronous
   ones use it from their first gradient after its arrival, and start no other round before.
3. At a pause, the ranks compare how many rounds they have started. They complete the last, and discard it unless all
   had started it.

Until a :class:`SkewProbe` has found a skew, its measurements take the place of the rounds.

A round needs all ranks, also under gossip, so a slow rank makes the rounds rarer; so do `tau` and `rho`. A missing or
sparse gradient stays as it is. The c_i are pruned and checkpointed. They start from zero again after a divergence, on
another number of ranks, and from a checkpoint without them.

Rejected, after single runs on simulated ranks: learning c_i from the exchange's moves of the weights, which needs
hardly any bytes, but starts slowly; a round in every fourth step, which lost 1.2 points more on eight ranks; correcting
the steps, which leaves their mean as it was; and signs of the gradients, which can diverge.
Error feedback gained nothing.
"""

import logging
from collections.abc import Mapping
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from structlearn.hpc.comm.communicator import AllToAll, Communicator, uses_nccl
from structlearn.hpc.comm.torch_communicator import TorchCommunicator
from structlearn.hpc.exchange.compressed.codecs import CODECS
from structlearn.hpc.exchange.compressed.compressed_mean import CompressedMean, poll_during_backward
from structlearn.hpc.exchange.compressed.rounds import Rounds
from structlearn.hpc.exchange.compressed.skew_probe import PAUSE, WINDOW, SkewMeasurement, SkewProbe, dense_gradient
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.flat_weights import FlatWeights, frozen_names
from structlearn.interfaces.rate_control import NOTICE
from structlearn.training.optimizer_hooks import unscale_gradients

GAIN: Final = 0.7
FADING: Final = 0.999
"""The factor on the corrections in each round. Otherwise the rounding of one huge gradient would stay in their sum."""
EXCHANGES_PER_ROUND: Final = 2
FIRST_ROUNDS: Final = 8
"""So many rounds follow each other as fast as the exchanges of the weights, because the corrections start at zero."""


class _Round(CompressedMean):
    """A round in flight, given this rank's summand. The other arguments are those of the base class."""

    def __init__(self, group: AllToAll, rank: int, size: int, rounds: Rounds, summand: Tensor) -> None:
        self._offered = summand.bfloat16()
        super().__init__(group, rank, size, rounds, self._offered.to(summand.dtype), "average compressed gradients")

    def excess(self) -> Tensor:
        """Return the mean, less what has left this rank. Over the ranks, that sums to zero. Call it once, when done."""
        self._rounds.add_sum_(self._residual.sub_(self._offered), self.summands, self._size)
        return self._residual


class _Estimate:
    """One rank's correction, and the gradients for its next round, as blocks like the weights."""

    def __init__(self, model: nn.Module, weights: FlatWeights) -> None:
        self.weights = weights
        with torch.inference_mode(mode=False):  # a rank may get here while it waits for an evaluation
            self.values, self.gradient_sum = weights.zeros(), weights.zeros()
            values, sums = weights.by_name(self.values), weights.by_name(self.gradient_sum)
        self.views = [(each, values[name], sums[name]) for name, each in model.named_parameters() if name in values]
        """Each parameter with its parts of the two."""
        self.count = 0
        """The gradients in the sum."""

    def correct(self, loss_scale: float) -> None:
        """Add the gradients to the sum, and then subtract the correction from them."""
        self.count += 1
        found = [(dense_gradient(parameter), value, total) for parameter, value, total in self.views]
        if dense := [each for each in found if each[0] is not None]:
            gradients, values, sums = map(list, zip(*dense, strict=True))
            torch.foreach.add_(sums, gradients, alpha=1 / loss_scale)
            torch.foreach.sub_(gradients, values, alpha=loss_scale)

    def start_round(self, group: AllToAll, comm: Communicator) -> _Round:
        """Offer the mean of the corrected gradients, and empty the sum. An entry that has overflowed counts as zero."""
        summand = self.gradient_sum.div_(max(self.count, 1)).sub_(self.values).nan_to_num_(0, 0, 0)
        started = _Round(group, comm.rank, comm.size, Rounds(CODECS["int4"], self.weights.blocks), summand)
        self.gradient_sum.zero_()
        self.count = 0
        return started


class GradientCorrection:
    """One rank's correction. A missing or sparse gradient stays as it is, and counts as zero in the ranks' mean.

    Args:
        comm: the communicator of all ranks. Building this is collective.
        model: this rank's model.
        optimizer: its optimizer, of which only the loss scale of a GradScaler is read.
        period: the steps between two exchanges of the weights.
        is_asynchronous: whether no rank may wait for another.
        probes: whether to correct only once the ranks' gradients have shown that their data differ.
    """

    def __init__(
        self,
        comm: Communicator,
        model: nn.Module,
        optimizer: Optimizer,
        period: int,
        *,
        is_asynchronous: bool,
        probes: bool,
    ) -> None:
        if is_asynchronous and isinstance(comm, TorchCommunicator):  # NCCL would make a device wait for a slow rank
            comm = comm.host
        self._comm, self._group = comm, comm.open_all_to_all("correction")
        self._model, self._optimizer, self._frozen = model, optimizer, frozen_names(model)
        self._period, self._is_asynchronous = period, is_asynchronous
        device = next(model.parameters()).device
        self._nccl_stream = torch.cuda.Stream(device) if uses_nccl(comm, device) else None
        self._probe = SkewProbe(model, self._frozen) if probes else None
        self._built_estimate: _Estimate | None = None
        self._hooks: list[RemovableHandle] = []
        self._transfer: _Round | SkewMeasurement | None = None
        self._excess: Tensor | None = None
        """The result of a round that has arrived, and is not applied yet."""
        self._rounds = 0
        """The rounds that were applied since the correction was zero."""
        self._started = 0
        """The transfers that this rank has started since the last pause."""
        self._age = self._started_at = 0
        """This rank's steps since its last transfer began, and the run's step at that time."""

    @property
    def is_on(self) -> bool:
        """Whether the gradients are corrected."""
        return self._probe is None

    @property
    def _estimate(self) -> _Estimate:
        """Built on first use: a resumed model is pruned after its exchange was built."""
        if self._built_estimate is None:
            self._built_estimate = _Estimate(self._model, FlatWeights(self._model, self._comm.size, self._frozen))
        return self._built_estimate

    # --- one step --------------------------------------------------------------------------------------

    @torch.no_grad()
    def correct(self, loss_scale: float = 1.0) -> None:
        """Correct the complete gradients of a step, which are `loss_scale` times their true size."""
        self.receive()
        if not loss_scale:  # it has underflowed, and the step is skipped
            return
        unscale_gradients(self._optimizer)
        if self._probe is not None:
            self._probe.observe(loss_scale)
        else:
            self._estimate.correct(loss_scale)

    def receive(self) -> None:
        """Apply the round in flight, if that is due before the next gradient. Only synchronous ranks wait for it."""
        if self._is_asynchronous:
            is_due = self._transfer is not None and self._transfer.done()
        else:
            is_due = not self.is_on or self._age + 1 >= self._period
        if is_due:
            self._complete_transfer()
            self._apply_round()

    def after_step(self, global_step: int) -> int:
        """Start a round if one is due, and return the bytes of its encoded blocks; otherwise 0."""
        self.receive()  # a step may have had no gradients
        self._age += 1
        if self._probe is not None:
            self._probe.steps += 1
        if self._transfer is not None or self._excess is not None or not self._is_start_due(global_step):
            self._poll()
            return 0
        self._age, self._started_at = 0, global_step
        self._transfer = self._start_transfer()
        if not isinstance(self._transfer, _Round):
            return 0
        self._hooks = self._hooks or poll_during_backward(self._model, self._poll)
        return self._transfer.nbytes

    def _is_start_due(self, global_step: int) -> bool:
        if self._probe is not None:
            return self._probe.steps >= WINDOW
        interval = self._period * (1 if self._rounds < FIRST_ROUNDS else EXCHANGES_PER_ROUND)
        # A slow rank goes by the steps of the others, whose gradients grow stale while the round waits for it.
        return self._age >= interval or (self._is_asynchronous and global_step >= self._started_at + interval)

    def _start_transfer(self) -> _Round | SkewMeasurement:
        self._started += 1
        if self._probe is not None:
            return SkewMeasurement(self._group, self._comm.size, self._probe.window)
        started = self._estimate.start_round(self._group, self._comm)
        if self._nccl_stream is not None:
            started.queue_all(self._nccl_stream)
        return started

    def _poll(self, _parameter: Tensor | None = None) -> None:
        if self._transfer is not None:
            self._transfer.done()

    def _complete_transfer(self) -> None:
        transfer, self._transfer = self._transfer, None
        if transfer is None:
            return
        transfer.wait()
        if isinstance(transfer, _Round):
            self._excess = transfer.excess()
        elif transfer.shows_skew():
            self._switch_on()
        elif self._probe is not None:
            self._probe.restart(after=PAUSE)

    def _switch_on(self) -> None:
        self._probe = None
        if self._comm.rank == 0:
            logging.getLogger("structlearn").log(
                NOTICE,
                "exchange: the ranks' data differ, so their gradients are corrected from now on, which sends more "
                "bytes; correction=False prevents that",
            )

    def _apply_round(self) -> None:
        if self._excess is not None:
            self._estimate.values.mul_(FADING).sub_(self._excess.mul_(GAIN))
            self._excess, self._rounds = None, self._rounds + 1

    # --- pauses ----------------------------------------------------------------------------------------

    def quiesce(self) -> None:
        """Complete the transfer in flight. Collective."""
        if not self._is_asynchronous:
            self._complete_transfer()  # a round is still applied at its usual step
            return
        started = self._comm.all_gather(self._started, "count the rounds of the correction")
        if self._started < max(started) or min(started) == max(started):
            self._complete_transfer()
            self._apply_round()
        if min(started) < max(started):
            (self._transfer or self._start_transfer()).wait()
        self._transfer, self._started = None, 0

    def restructure(self, carry: CutTransform) -> None:
        """Apply the last round, and prune the correction. The same map on all ranks keeps their sum at zero."""
        self.remove_hooks()
        if self._probe is not None:
            self._probe.restart()
        if (before := self._built_estimate) is not None:
            self._apply_round()
            self._built_estimate = after = _Estimate(self._model, before.weights.after_cut())
            after.values.copy_(after.weights.carry(before.values, before.weights, carry, is_change=True))
        self._age = 0  # the sum of the gradients starts again; also on a rank that has had none, to stay in step

    def reset(self) -> None:
        """Start again from zero, because the weights have been replaced. Called on all ranks at a pause."""
        self._built_estimate = self._excess = None
        self._rounds = self._age = 0
        if self._probe is not None:
            self._probe.restart()

    def state_dict(self) -> dict[str, Any]:
        """Return the state. Call :meth:`quiesce` first."""
        if self._probe is not None:
            return {"probe": self._probe.state_dict()}
        estimate = self._estimate
        tensors = {"values": estimate.values, "gradient_sum": estimate.gradient_sum, "excess": self._excess}
        return tensors | {"count": estimate.count, "rounds": self._rounds, "age": self._age}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned."""
        if "probe" in state:
            if self._probe is not None:
                self._probe.load_state_dict(state["probe"])
            return
        self._probe, estimate = None, self._estimate
        estimate.values.copy_(state["values"])
        estimate.gradient_sum.copy_(state["gradient_sum"])
        self._excess = None if state["excess"] is None else estimate.weights.zeros().copy_(state["excess"])
        estimate.count, self._rounds, self._age = state["count"], state["rounds"], state["age"]

    def close(self) -> None:
        """Shut down, and remove the hooks from the model. Collective; asynchronous ranks have quiesced before."""
        if not self._is_asynchronous:
            self._complete_transfer()
        self.remove_hooks()

    def remove_hooks(self) -> None:
        """Remove the hooks by which backward passes drive a round. The next round adds them again."""
        while self._hooks:
            self._hooks.pop().remove()
