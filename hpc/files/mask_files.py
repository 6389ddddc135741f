"""Sparsity mask files: ``masks/level-00.safetensors``, with one boolean tensor per layer."""

from collections.abc import Mapping
from pathlib import Path

from torch import Tensor

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.locks.fence import confirm_ownership
from structlearn.hpc.run_folder import MASKS_DIR
from structlearn.hpc.runtime.errors import ConfigError, RunError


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
