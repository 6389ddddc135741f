"""The callback for Alrao, whose model has one output layer (head) for each of many learning rates."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch.nn.functional import pad

from structlearn.alrao import Alrao, PerUnit
from structlearn.hpc.callbacks.callback import CallbackContext
from structlearn.hpc.callbacks.callback_list import RecordingCallback
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.sections.optimizer import Alrao as AlraoConfig
from structlearn.hpc.config.sections.optimizer import AlraoAdam
from structlearn.hpc.files.record import Record
from structlearn.pruning.cut_decision import Decision


class AlraoCallback(RecordingCallback):
    """Records rank 0's rates, its posterior over the heads, and the numbers of heads and units lost to divergence.

    Args:
        config: the section ``optimizer``.
        network: the model.
        optimizer: its optimizer.
    """

    def __init__(self, config: AlraoConfig | AlraoAdam, network: Alrao, optimizer: PerUnit) -> None:
        self._network, self._optimizer = network, optimizer
        self._every, self._drop_after = config.posterior_every, config.drop_heads_after
        self._initial_rates = {
            name.removeprefix(network.name_prefix): rates.cpu().clone() for name, rates in optimizer.rates.items()
        }
        self._kept_rates: dict[str, torch.Tensor] = {}
        self._heads = network.switch.count
        self._pending: list[tuple[int, torch.Tensor]] = []
        self._decision = Decision()

    def on_step_end(self, context: CallbackContext) -> None:
        """Store the posterior, on the device, every ``posterior_every`` steps."""
        if self._every is not None and context.step % self._every == 0:
            self._store_posterior(context.step)

    @contextmanager
    def consensus(self, comm: Communicator) -> Iterator[None]:
        """Exclude heads that any rank has lost, while the model holds the consensus weights."""
        alive = self._network.switch.alive
        local_alive = alive.clone()
        everyone = comm.all_gather(local_alive.tolist(), "compare which heads are left")
        left = torch.tensor([all(ranks) for ranks in zip(*everyone, strict=True)], device=alive.device)
        self._network.switch.lose(~left)
        try:
            yield
        finally:
            alive.copy_(local_alive)

    def on_epoch_end(self, context: CallbackContext) -> None:
        """Store the rates and the consensus's posterior; after epoch ``drop_heads_after``, decide which head stays."""
        # Not in `record`: that also runs between the cuts within an epoch, of which /structure has no row yet.
        self._kept_rates = {name: rates.clone() for name, rates in self._optimizer.rates.items()}
        epoch, step = context.epoch, context.step
        if self._pending and self._pending[-1][0] == step:
            self._pending.pop()
        self._store_posterior(step)
        drops = self._drop_after is not None and epoch >= self._drop_after and self._network.switch.count > 1
        self._decision = Decision(head=self._network.best_head() if drops else None)

    def decision(self) -> Decision:
        """Return the head to keep, if the others are dropped now: the consensus's best, the same on all ranks."""
        return self._decision

    def record(self, record: Record) -> None:
        """Record the drawn rates once, and what was stored since the last call."""
        table = record.alrao
        table.rates = table.rates or self._initial_rates
        if self._kept_rates:
            table.kept_rates = {name: rates.cpu() for name, rates in self._kept_rates.items()}
            self._kept_rates = {}
        for step, numbers in self._pending:
            *posterior, heads, units = numbers.tolist()
            table.append(step, posterior, int(heads), int(units))
        self._pending.clear()

    def _store_posterior(self, step: int) -> None:
        switch, only = self._network.switch, self._network.only
        posterior, gone = switch.posterior().exp(), self._heads - switch.count
        if only is not None:
            posterior = pad(posterior, (only, gone - only))
        lost = torch.stack([(~switch.alive).sum(), self._optimizer.lost]).double() + gone
        self._pending.append((step, torch.cat([posterior, lost])))
