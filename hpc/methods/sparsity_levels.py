"""The levels of a run, and the files of their masks.

The levels of a lottery ticket depend on each other, so they are epochs of one run rather than separate runs. So are
several sizes. A level starts before its first epoch, not after the last epoch of the previous level. The checkpoint
between two levels thus holds the trained model, and any number of ranks can resume from it.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.run_length import RunLength
from structlearn.hpc.config.sections.pruning import MaskFile
from structlearn.hpc.files import mask_files
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.method import Setting
from structlearn.methods.options import section
from structlearn.sparse import Given, Sparsifier, Ticket
from structlearn.structure import Structure
from structlearn.training.core import TrainingCore


@section
class MaskFromFile(MaskFile):
    """The method of ``sparsity.name: mask``. It reads its file only if the run has no checkpoint."""

    def sparsifier(self, structure: Structure, setting: Setting, seed: int | None) -> Sparsifier:
        """Return a sparsifier that applies the file's masks."""
        return Given(
            structure, partial(mask_files.load_masks, self.file), **self._sparsifier_options(structure, setting, seed)
        )


@contextmanager
def as_sparsity_errors() -> Iterator[None]:
    """Turn the error for weights that cannot be scored into a ConfigError."""
    try:
        yield
    except ValueError as error:
        raise ConfigError(f"sparsity: {error}") from error


def begin_level_if_due(config: Config, training: TrainingCore, length: RunLength, epoch: int, step: int) -> bool:
    """Begin the next level if all epochs of the last one are done, and return whether it has begun. Collective.

    Raises:
        ConfigError: the weights cannot be scored, or the step that a ticket rewinds to is not within a level.
    """
    sparsifier, level, rewind = training.sparsifier, training.cuts.next_level, training.next_pause
    if sparsifier is not None and rewind is not None:
        if rewind >= length.steps:
            raise ConfigError(
                f"sparsity.rewind: got {rewind}, but a level has {length.steps} steps; give fewer, about a hundredth "
                f"of these"
            )
        training.prune_after_step(step)  # a resumed run may be at the rewind step, or with other ranks beyond it
    if level is None or epoch < level * config.epochs:
        return False
    with as_sparsity_errors():
        training.begin_level(step)
    is_dense = level == 0 and isinstance(sparsifier, Ticket)
    if sparsifier is not None and training.replicas.is_first and not is_dense:
        mask_files.save_masks(Path(config.run_dir), level, sparsifier.masks.whole)
    return True
