"""Unstructured sparsity in a run: all ranks mask the same weights before the first step and each ticket level."""

from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from torch.optim import Optimizer

from structlearn.hpc.comm.processes_adapter import RankProcesses
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.run_length import RunLength
from structlearn.hpc.config.sections.pruning import MaskFile
from structlearn.hpc.data.calibration_batch import FixedBatches
from structlearn.hpc.exchange import Exchange
from structlearn.hpc.files import mask_files
from structlearn.hpc.files.record import Record
from structlearn.hpc.methods.restructuring import Restructuring
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.interfaces.process_group import Collectives
from structlearn.methods.method import Setting
from structlearn.methods.options import section
from structlearn.pruning.cut_decision import Decision
from structlearn.sparse import Given, Sparsifier, Ticket
from structlearn.sparse.mask_selection import MaskChoice
from structlearn.sparse.weight_scores import Criterion
from structlearn.structure import Plan, Structure
from structlearn.training import Training


@section
class MaskFromFile(MaskFile):
    """The method of ``sparsity.name: mask``. It reads its file only if the run has no checkpoint."""

    def sparsifier(self, structure: Structure, setting: Setting, seed: int | None) -> Sparsifier:
        """Return a sparsifier that applies the file's masks."""
        return Given(
            structure, partial(mask_files.load_masks, self.file), **self._sparsifier_options(structure, setting, seed)
        )


def choose_masks(sparsifier: Sparsifier, samples: FixedBatches, criterion: Criterion, ranks: Collectives) -> MaskChoice:
    """Return the weights to keep. Collective. Raises ConfigError if they cannot be scored."""
    try:
        return sparsifier.choose(samples, criterion, ranks)
    except ValueError as error:
        raise ConfigError(f"sparsity: {error}") from error


class SparsityLevels(Restructuring):
    """Starts each level of a sparse run: sets its masks and initial weights, and prunes its dead units.

    The levels of a lottery ticket depend on each other, so they are epochs of one run rather than separate runs. A
    level starts before its first epoch, not after the last epoch of the previous level. The checkpoint between two
    levels thus holds the trained model, and any number of ranks can resume from it.

    Args:
        config: the run.
        training: its model and methods, with its optimizer.
        samples: the samples to score weights on, the same on all ranks; each rank takes a shard of the batches.
        criterion: their loss.
    """

    def __init__(self, config: Config, training: Training, samples: FixedBatches, criterion: Criterion) -> None:
        super().__init__(training)
        assert training.sparsifier is not None
        self._config, self._sparsifier = config, training.sparsifier
        self._samples, self._criterion = samples, criterion
        self._units = sum(self._sparsifier.structure.widths.values())
        self._ticket = self._sparsifier if isinstance(self._sparsifier, Ticket) else None
        if self._ticket is not None:
            self._ticket.counts = False  # asynchronous ranks reach the rewind step at different times

    @property
    def plan(self) -> Plan:  # type: ignore[override]
        """All cuts so far, composed into one plan."""
        return self._sparsifier.structure.plan

    def prepare_to_train(self, epoch: int, step: int, exchange: Exchange, optimizer: Optimizer) -> bool:
        """Begin a level if one is due.

        Raises:
            ConfigError: the weights cannot be scored, or the step that a ticket rewinds to is not within a level.
        """
        assert self._training is not None
        sparsifier, level = self._sparsifier, len(self._sparsifier.levels)
        due = level < sparsifier.planned and epoch >= level * self._config.epochs
        if self._ticket is not None and self._ticket.rewind:
            self._save_rewind_point(self._ticket, step, exchange)
        if not due:
            return False
        comm, ranks = exchange.comm, RankProcesses(exchange.comm, "choose the weights to keep")
        local_samples = replace(self._samples, indices=self._samples.indices[comm.rank :: comm.size])
        with exchange.consensus() if level else nullcontext():
            choice = choose_masks(sparsifier, local_samples, self._criterion, ranks)
        example, _ = next(iter(self._samples))
        self.apply_decision(sparsifier.apply(choice, example, ranks), exchange, optimizer)
        self._training.start_again()
        exchange.reset_to_model()
        if comm.rank == 0 and (level or self._ticket is None):
            mask_files.save_masks(Path(self._config.run_dir), level, sparsifier.masks.whole)
        return True

    def _save_rewind_point(self, ticket: Ticket, step: int, exchange: Exchange) -> None:
        """Save the consensus weights as the initialization of later levels, once the rewind step is reached."""
        if ticket.rewind >= (steps := RunLength.of(self._config, self._samples.loader.steps_per_epoch).steps):
            raise ConfigError(
                f"sparsity.rewind: got {ticket.rewind}, but a level has {steps} steps; give fewer, about a hundredth "
                f"of these"
            )
        if step >= ticket.rewind:
            with exchange.consensus():
                ticket.keep()

    def record_level(self, record: Record) -> None:
        """Add the levels that have begun to /sparsity."""
        for number in range(len(record.sparsity), len(self._sparsifier.levels)):
            level = vars(self._sparsifier.levels[number])
            record.sparsity.append(number * self._config.epochs + 1, self._sparsifier.masks.sizes, level)

    def start_messages(self, epochs: int) -> list[str]:
        """Report what the current level has kept, and where the guard against layer collapse has acted."""
        sparsifier = self._sparsifier
        level, whole = sparsifier.levels[-1], sum(sparsifier.masks.sizes.values())
        kept, left = sum(level.kept.values()), sum(sparsifier.structure.widths.values())
        text = f"{kept:,} of {whole:,} weights are kept ({100 * kept / whole:.3g} %)"
        if self._ticket is not None:
            text = f"level {len(sparsifier.levels) - 1} of {sparsifier.planned - 1}: {text}"
        if (live := sum(level.live.values())) < kept:
            text += f", {live:,} of them between live units"
        if left < self._units:
            text += f"; {left:,} of {self._units:,} units are left"
        messages = [text, *filter(None, [level.note])]
        if warning := level.guard_warning():
            is_global = getattr(self._config.sparsity, "scope", "") == "global"
            messages.append(warning + ", or set sparsity.scope: layer" * is_global)
        return messages

    def state_dict(self) -> dict[str, Any]:
        """Return all cuts as one plan, the masks, and a ticket's initial weights."""
        return {**super().state_dict(), "plan": self.plan.as_dict(), "sparsity": self._sparsifier.state_dict()}

    def restore(self, state: dict[str, Any], exchange: Exchange, optimizer: Optimizer) -> None:
        """Prune the model to the saved structure in one cut, and restore the masks."""
        super().restore(state, exchange, optimizer)
        if plan := Plan.from_dict(state["plan"]):
            self.apply_decision(Decision(plan), exchange, optimizer)
        self._sparsifier.load_state_dict(state["sparsity"])
