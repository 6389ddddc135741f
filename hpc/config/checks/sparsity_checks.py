"""Check the section ``sparsity`` (unstructured pruning) against the other keys."""

from collections.abc import Iterator
from pathlib import Path

from structlearn.hpc.config.checks.pretrained_checks import SAFETENSORS
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.optimizer import PerUnit
from structlearn.hpc.config.sections.pruning import MaskFile
from structlearn.hpc.run_folder import is_resumable
from structlearn.methods.sparsity import ticket
from structlearn.methods.unit_pruning import UnitPruning


def sparsity_problems(config: Config) -> Iterator[str]:
    """Yield a problem for each reason why this run cannot prune individual weights as requested."""
    sparsity = config.sparsity
    if sparsity is not None and isinstance(config.pruning, UnitPruning):
        yield (
            f"sparsity.name: {sparsity.name} and pruning.name: {config.pruning.name} each decide which units go; take "
            f"one of them"
        )
    if isinstance(sparsity, MaskFile) and not is_resumable(Path(config.run_dir)):
        wanted = f"give a file that ends in {SAFETENSORS}, such as RUN_DIR/masks/level-01{SAFETENSORS}"
        if not Path(sparsity.file).is_file():
            yield f"sparsity.file: there is no file {sparsity.file}; {wanted}"
        elif Path(sparsity.file).suffix != SAFETENSORS:
            yield f"sparsity.file: got {sparsity.file}; {wanted}"
    if isinstance(sparsity, ticket):
        yield from _ticket_problems(config, sparsity)


def _ticket_problems(config: Config, sparsity: ticket) -> Iterator[str]:
    try:
        sparsity.rates()
    except ValueError as error:
        yield f"sparsity: {error}"
    if config.early_stopping is not None:
        yield (
            "early_stopping: every level of sparsity.name: ticket has all epochs; leave it out (the report finds the "
            "epoch of the lowest validation loss in each)"
        )
    if isinstance(config.optimizer, PerUnit) and config.optimizer.drop_heads_after is not None:
        yield (
            "optimizer.drop_heads_after: every level of sparsity.name: ticket starts from the same network, with all "
            "output layers; leave it out"
        )
    if config.compute.fault_tolerance == "shrink":
        yield (
            "compute.fault_tolerance: shrink cannot follow the levels of sparsity.name: ticket; set it to none, and "
            "the run resumes from its last checkpoint when a rank is lost"
        )
