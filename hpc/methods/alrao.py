"""The callback for Alrao, whose model has one output layer (head) for each of many learning rates."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn
from torch.nn.functional import pad

from structlearn.alrao import Alrao, PerUnit
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.training import Alrao as AlraoConfig
from structlearn.hpc.config.training import AlraoAdam, OptimizerConfig
from structlearn.hpc.files.record import Record
from structlearn.hpc.methods.watch import Watch
from structlearn.pruning.decision import Decision


class AlraoWatch(Watch):
    """Records rank 0's posterior over the heads, and the numbers of heads and units lost to divergence.

    Args:
        config: the section ``optimizer``.
        network: the model.
        optimizer: its optimizer.
    """

    def __init__(self, config: AlraoConfig | AlraoAdam, network: Alrao, optimizer: PerUnit) -> None:
        self._network, self._optimizer = network, optimizer
        self._every, self._drop_after = config.posterior_every, config.drop_heads_after
        self._drawn = {name.removeprefix("model."): rates.cpu().clone() for name, rates in optimizer.rates.items()}
        self._heads = network.switch.count
        self._seen: list[tuple[int, torch.Tensor]] = []
        self._decided = Decision()

    def after_step(self, step: int) -> None:
        """Store the posterior, on the device, every ``posterior_every`` steps."""
        if self._every is not None and step % self._every == 0:
            self._note(step)

    @contextmanager
    def consensus(self, comm: Communicator) -> Iterator[None]:
        """Exclude heads that any rank has lost, while the model holds the consensus weights."""
        alive = self._network.switch.alive
        own = alive.clone()
        everyone = comm.gather(own.tolist(), "compare which heads are left")
        left = torch.tensor([all(ranks) for ranks in zip(*everyone, strict=True)], device=alive.device)
        self._network.switch.lose(~left)
        try:
            yield
        finally:
            alive.copy_(own)

    def after_epoch(self, epoch: int, step: int) -> None:
        """Store the posterior of the consensus; after epoch ``drop_heads_after``, decide which head stays."""
        if self._seen and self._seen[-1][0] == step:
            self._seen.pop()
        self._note(step)
        drops = self._drop_after is not None and epoch >= self._drop_after and self._network.switch.count > 1
        self._decided = Decision(head=int(self._network.switch.posterior().argmax()) if drops else None)

    def decided(self) -> Decision:
        """Return the head to keep, if the others are dropped now: the consensus's best, the same on all ranks."""
        return self._decided

    def record(self, record: Record) -> None:
        """Record the rates once, and the rows of the posterior since the last call."""
        table = record.alrao
        table.rates = table.rates or self._drawn
        for step, numbers in self._seen:
            *posterior, heads, units = numbers.tolist()
            table.append(step, posterior, int(heads), int(units))
        self._seen.clear()

    def _note(self, step: int) -> None:
        switch, only = self._network.switch, self._network.only
        posterior, gone = switch.posterior().exp(), self._heads - switch.count
        if only is not None:
            posterior = pad(posterior, (only, gone - only))
        lost = torch.stack([(~switch.alive).sum(), self._optimizer.lost]).double() + gone
        self._seen.append((step, torch.cat([posterior, lost])))


def watch(config: OptimizerConfig, model: nn.Module, optimizer: torch.optim.Optimizer) -> Watch:
    """Return an :class:`AlraoCallback` for an Alrao optimizer, else a callback that does nothing."""
    if isinstance(config, AlraoConfig | AlraoAdam):
        assert isinstance(model, Alrao)
        assert isinstance(optimizer, PerUnit)
        return AlraoWatch(config, model, optimizer)
    return Watch()
