"""Find the weights that the user's code has written between two steps, and make each of them its own average.

The average is a weight minus its *lead*. A written entry loses its lead, so a mask or a clamp holds in the average too.

No version counter sees a write to `.data`, and a copy of all weights in each step is too costly for those who never
write. So only a sample is compared. A parameter whose sample has changed loses its whole lead, once. From then on it is
*tracked*: it is copied after each step, and only its written entries lose their lead.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from itertools import compress
from typing import Final

import torch
from torch import Tensor, nn

from structlearn.torch_utils.averaging_rules import real_view
from structlearn.torch_utils.delayed_read import DelayedRead

ROUNDING: Final = 1e-4
"""A change below this fraction of the lead is no write. SAM leaves such changes when it takes its perturbation back."""
PERIOD: Final = 16
"""After this many steps, the sample moves on to other entries, and a GPU sends what it has found."""
MAX_SAMPLE: Final = 2**14
"""A tensor's sample has about so many entries at most. A sparse step must not cost as much as its table has rows."""


def _sample_view(tensor: Tensor, turn: int) -> Tensor:
    """Return a view with an entry of each row and each column, up to the limit. Over the turns, it passes all."""
    values = real_view(tensor.detach())
    values = values.permute(sorted(range(values.dim()), key=values.stride, reverse=True)).squeeze()
    rows = len(values) if values.dim() else 1
    columns = values.numel() // rows
    longest = max(min(rows, columns), values.numel() // MAX_SAMPLE)
    stride = next(each for each in range(longest, 0, -1) if math.gcd(each, columns) == 1)
    return values.reshape(-1)[turn % stride :: stride]


def _shard_address(parameter: Tensor) -> int:
    return real_view(parameter).data_ptr()


class _Sample:
    """Some entries of the parameters of one device, with the values that they had at :meth:`keep`."""

    def __init__(self, parameters: dict[str, Tensor], turn: int) -> None:
        self.parameters, self._turn = parameters, turn
        are_plain = all(type(each) is nn.Parameter for each in parameters.values())
        self._address: Callable[[Tensor], int] = Tensor.data_ptr if are_plain else _shard_address
        self._addresses = list(map(self._address, parameters.values()))
        self._layouts = [(each.shape, each.stride()) for each in parameters.values()]
        self._views = [_sample_view(each, turn) for each in parameters.values()]
        self._sizes = list(map(len, self._views))
        self.keep()

    def keep(self) -> None:
        self._kept = torch.cat(self._views)

    def has_moved(self) -> bool:
        return list(map(self._address, self.parameters.values())) != self._addresses

    def by_name(self) -> dict[str, Tensor]:
        return dict(zip(self.parameters, self._parts(), strict=True))

    def change(self) -> Tensor | None:
        """Return how far each entry is from its kept value; on a CPU, None if all are the same."""
        if self.has_moved():
            changes = map(self._change_of_moved, self.parameters.values(), self._parts(), self._layouts, strict=True)
            return torch.cat(list(changes))
        now = torch.cat(self._views)
        return None if now.is_cpu and now.equal(self._kept) else now.sub_(self._kept).abs_()

    def _parts(self) -> tuple[Tensor, ...]:
        return torch.split(self._kept, self._sizes)

    def _change_of_moved(self, parameter: Tensor, kept: Tensor, layout: tuple[torch.Size, tuple[int, ...]]) -> Tensor:
        """Compare a parameter that may have another device or dtype. In another layout, the entries are others."""
        if (parameter.shape, parameter.stride()) != layout:
            return torch.zeros_like(kept)
        now = _sample_view(parameter, self._turn)
        return (now - kept.to(now)).abs().to(kept)

    def are_written(self, change: Tensor, lead: Callable[[Tensor], Tensor | None]) -> Tensor:
        """Return for each parameter whether its change is more than rounding, without waiting for the device."""
        leads = map(lead, self.parameters.values())
        of_leads = [
            change.new_zeros(1) if each is None else _sample_view(each, self._turn).to(change) for each in leads
        ]
        changes = torch.stack(torch.foreach.norm(change.split(self._sizes), ord=math.inf))
        return changes > ROUNDING * torch.stack(torch.foreach.norm(of_leads, ord=math.inf))


class WeightWrites:
    """Looks for writes from :meth:`watch` until :meth:`settle`, except while it is :meth:`paused`.

    Args:
        model: The model.
        lead: Returns the lead that the optimizer stores for a parameter, if it has one.
        count_steps: Returns the number of steps so far.

    Attributes:
        found: In a pause, the written entries of each parameter by name; None stands for all of them.
    """

    def __init__(
        self, model: nn.Module, lead: Callable[[Tensor], Tensor | None], count_steps: Callable[[], int]
    ) -> None:
        self._model, self._lead, self._count_steps = model, lead, count_steps
        self._tracked: set[str] = set()
        self._pauses = 0
        self._is_watching = False
        self._parameters: dict[str, Tensor] = {}
        self._samples: list[_Sample] = []
        self._turn: int | None = None
        """The period for which the samples were chosen; None if they must be chosen again."""
        self._waiting: list[Tensor] = []
        """The parameters that have no lead yet."""
        self._copies: dict[str, Tensor] = {}
        self._versions: list[int] = []
        self._touched: set[str] = set()
        """Parameters whose version has changed. They may have their old values back, so they are only tracked."""
        self._changes: dict[_Sample, Tensor] = {}
        """The largest change of each sampled entry in this period, on a GPU."""
        self._sent: list[tuple[list[str], DelayedRead]] = []
        self.found: dict[str, Tensor | None] = {}

    # --- around the user's code ------------------------------------------------------------------------

    def watch(self) -> None:
        """Count all changes from now on as writes."""
        if not (self._is_watching or self._pauses):
            self._keep()
        self._is_watching = True

    def settle(self) -> None:
        """Take the lead from what was written, and stop watching. On a GPU, a new writer is found some steps late."""
        if self._pauses:
            self.apply()
        elif self._is_watching:
            self._note_versions()
            found = self._written_entries()
            for sample, change in self._sampled_changes():
                if change.is_cpu:
                    found |= self._written_parameters(sample, change)
                else:
                    self._changes[sample] = change.maximum(self._changes.get(sample, change))
            self._take_leads(found)
        self._is_watching = False

    def forget(self) -> None:
        """Stop watching, and discard what was found: the weights or their leads are being replaced."""
        self._is_watching, self._turn = False, None
        self.found, self._copies, self._changes = {}, {}, {}
        self._touched, self._sent, self._samples = set(), [], []

    # --- around the library's code ---------------------------------------------------------------------

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Find the writes so far, and count no change within the block as one. This waits for the device."""
        self.pause()
        try:
            yield
        finally:
            self.resume()

    @torch.inference_mode(mode=False)
    def pause(self) -> None:
        """Begin such a block. No lead changes, since only one rank may read, and the script may undo its writes."""
        if not self._pauses:
            self.found = self._received()
            changes = list(self._changes.items())
            if self._is_watching:
                self._note_versions()
                self.found |= self._written_entries()
                changes += self._sampled_changes()
            for sample, change in changes:
                self.found |= self._written_parameters(sample, change)
        self._pauses += 1

    @torch.inference_mode(mode=False)
    def resume(self) -> None:
        """End such a block. Written entries are still compared with their values from before the write."""
        self._pauses -= 1
        if self._pauses:
            return
        found, self.found = self.found, {}
        if not self._is_watching:
            return
        earlier = self._kept_values()
        self._keep()
        for name, kept in self._kept_values().items():
            if name in found and name in earlier and earlier[name].shape == kept.shape:
                entries, old = found[name], earlier[name].to(kept)
                kept.copy_(old if entries is None else old.where(entries.to(kept.device), kept))

    def apply(self) -> None:
        """Take the lead from what was written, before the library changes weights or leads. This waits too."""
        with self.paused():
            self._take_leads(self.found)
            self.found, self._changes, self._sent = {}, {}, []
            self._turn = None  # a cut may replace parameters

    def shown_lead(self, parameter: Tensor) -> Tensor | None:
        """Return a parameter's lead. In a pause, that of a written one is a copy with zeros for the written entries."""
        lead = self._lead(parameter)
        if lead is not None and self.found:
            for name, entries in self.found.items():
                if self._parameters.get(name) is parameter:
                    return _zero_entries(lead.clone(), entries)
        return lead

    @property
    def tracked(self) -> list[str]:
        """The names of the parameters that are copied after each step, or will be once the writes are applied."""
        with self.paused():
            return sorted(self._tracked | self._touched | self.found.keys())

    @tracked.setter
    def tracked(self, names: list[str]) -> None:
        self.forget()
        self._tracked = set(names)

    # --- keeping and comparing -------------------------------------------------------------------------

    @torch.inference_mode(mode=False)
    def _keep(self) -> None:
        turn = self._count_steps() // PERIOD
        if turn != self._turn and self._turn is not None:
            self._take_leads(self._received())
            self._sent = []
        has_new_leads = any(self._lead(parameter) is not None for parameter in self._waiting)
        if turn != self._turn or has_new_leads or any(sample.has_moved() for sample in self._samples):
            self._choose_samples()
        else:
            for sample in self._samples:
                sample.keep()
        tracked = self._tracked & self._parameters.keys()
        self._copies = {name: real_view(self._parameters[name].detach()).clone() for name in tracked}
        self._versions = self._present_versions()

    def _choose_samples(self) -> None:
        for sample, change in self._changes.items():
            self._sent.append((list(sample.parameters), DelayedRead(sample.are_written(change, self._lead))))
        self._turn, self._changes = self._count_steps() // PERIOD, {}
        self._parameters, self._waiting = {}, []
        by_device: dict[torch.device, dict[str, Tensor]] = defaultdict(dict)
        for name, parameter in self._model.named_parameters():
            if self._lead(parameter) is None:
                self._waiting.append(parameter)
            elif not parameter.is_meta and real_view(parameter).numel():
                self._parameters[name] = parameter
                if name not in self._tracked:
                    by_device[parameter.device][name] = parameter
        self._samples = [_Sample(parameters, self._turn) for parameters in by_device.values()]

    def _kept_values(self) -> dict[str, Tensor]:
        return {name: kept for sample in self._samples for name, kept in sample.by_name().items()} | self._copies

    def _present_versions(self) -> list[int]:
        return [parameter._version for parameter in self._parameters.values()]  # noqa: SLF001

    def _note_versions(self) -> None:
        if (versions := self._present_versions()) != self._versions:
            pairs = zip(self._parameters, versions, self._versions, strict=True)
            self._touched.update(name for name, now, kept in pairs if now != kept)

    def _sampled_changes(self) -> list[tuple[_Sample, Tensor]]:
        return [(sample, change) for sample in self._samples if (change := sample.change()) is not None]

    def _written_parameters(self, sample: _Sample, change: Tensor) -> dict[str, Tensor | None]:
        return dict.fromkeys(compress(sample.parameters, sample.are_written(change, self._lead).tolist()))

    def _received(self) -> dict[str, Tensor | None]:
        written = (name for names, flags in self._sent for name in compress(names, flags.read()))
        return dict.fromkeys(name for name in written if name not in self._tracked)

    def _written_entries(self) -> dict[str, Tensor | None]:
        found: dict[str, Tensor | None] = {}
        for name, kept in self._copies.items():
            now, lead = real_view(self._parameters[name].detach()), self._lead(self._parameters[name])
            if lead is not None and now.shape == kept.shape:
                found[name] = (now - kept.to(now)).abs_() > real_view(lead).to(now).abs().mul_(ROUNDING)
        return found

    def _take_leads(self, found: Mapping[str, Tensor | None]) -> None:
        for name, entries in found.items():
            if name in self._parameters and (lead := self._lead(self._parameters[name])) is not None:
                _zero_entries(lead, entries)
        if new := (self._touched | found.keys()) - self._tracked:
            self._tracked |= new
            self._turn = None
        self._touched = set()


def _zero_entries(lead: Tensor, entries: Tensor | None) -> Tensor:
    values = real_view(lead)
    if entries is None:
        values.zero_()
    else:
        values.masked_fill_(entries.to(values.device), 0)
    return lead
