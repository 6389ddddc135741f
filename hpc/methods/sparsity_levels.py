"""The levels of a run, and the files of their masks.

The levels of a lottery ticket depend on each other, so they are epochs of one run rather than separate runs. So are
several sizes. A level starts before its first epoch, not after the last epoch of the previous level. The checkpoint
between two levels thus holds the trained model, and any number of ranks can resume from it.

A mask file, such as ``masks/level-00.safetensors``, has one boolean tensor per layer.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from torch import Tensor

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.run_length import RunLength
from structlearn.hpc.config.sections.pruning import MaskFile
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.locks.fence import confirm_ownership
from structlearn.hpc.run_folder import MASKS_DIR
from structlearn.hpc.runtime.errors import ConfigError, RunError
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
        return Given(structure, partial(load_masks, self.file), **self._sparsifier_options(structure, setting, seed))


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
        save_masks(Path(config.run_dir), level, sparsifier.masks.whole)
    return True


def save_masks(run_dir: Path, level: int, masks: Mapping[str, Tensor]) -> None:
    """Write the masks of a level. Raises RunError if that fails."""
    from safetensors.torch import save

    path = run_dir / MASKS_DIR / f"level-{level:02d}.safetensors"
    try:
        confirm_ownership()
        path.parent.mkdir(exist_ok=True)
        write_atomically(path, save(dict(masks)))
    except OSError as error:
        raise RunError(f"{path} could not be written ({error}); make room and start again") from error


def load_masks(file: str) -> dict[str, Tensor]:
    """Load the masks in a file. Raises ConfigError if it cannot be read."""
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    try:
        return load_file(file)
    except (SafetensorError, OSError) as error:
        raise ConfigError(f"sparsity.file: {file} cannot be read ({error}); make the file again") from None
