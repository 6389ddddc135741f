"""Check the sections ``pruning`` (structured) and ``sparsity`` (unstructured) against the other keys."""

from collections.abc import Iterator
from pathlib import Path

from structlearn.hpc.config.checks.pretrained_checks import SAFETENSORS
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import NoExchange
from structlearn.hpc.config.sections.pruning import MaskFile
from structlearn.hpc.run_folder import is_resumable
from structlearn.hpc.runtime.console import format_count
from structlearn.methods.method import Method
from structlearn.methods.size_target import SizeTarget
from structlearn.methods.sparsity import ticket
from structlearn.methods.unit_pruning import UnitPruning, UnitRemoval


def size_target_of(pruning: Method) -> tuple[str, SizeTarget | None]:
    """Return the section that names the size to prune to, and that size; None if the method has none."""
    target = pruning.size_target if isinstance(pruning, UnitRemoval) else None
    return "pruning" if isinstance(pruning, SizeTarget) else "pruning.target", target


def size_problems(config: Config) -> Iterator[str]:
    """Check the size to prune to, as far as that needs neither the model nor the data."""
    section, target = size_target_of(config.pruning)
    if target is None:
        return
    steps = config.steps
    if steps and target.until_step and target.until_step >= steps and not is_resumable(Path(config.run_dir)):
        each = " for each size" * (config.levels > 1)
        yield (
            f"{section}.until_step: got {target.until_step}, but the run has {steps} steps{each}; give fewer, or leave "
            f"it out"
        )


def unit_pruning_problems(config: Config, world_size: int) -> Iterator[str]:
    """Check that this run can prune units and evaluate the result."""
    pruning = config.pruning
    if not isinstance(pruning, UnitPruning):
        return
    if pruning.every_epochs > config.epochs and pruning.target is None:
        yield (
            f"pruning.every_epochs: got {pruning.every_epochs}, "
            f"but the run has {format_count(config.epochs, 'epoch')}, and nothing would be cut; make it smaller"
        )
    if world_size > 1 and isinstance(config.exchange, NoExchange):
        yield (
            f"pruning.name: {pruning.name} would cut {world_size} networks alike that never meet (exchange.name: "
            f"none), by norms of a mean that no rank holds; use another exchange, such as sync, or a run for each rank"
        )
    if pruning.target is None and not pruning.fine_tuning and config.early_stopping is not None:
        yield "early_stopping: it begins with fine-tuning, and pruning.fine_tuning is false; leave it out"


def sparsity_problems(config: Config) -> Iterator[str]:
    """Yield a problem for each reason why this run cannot prune individual weights as requested."""
    sparsity = config.sparsity
    if isinstance(sparsity, MaskFile) and not is_resumable(Path(config.run_dir)):
        wanted = f"give a file that ends in {SAFETENSORS}, such as RUN_DIR/masks/level-01{SAFETENSORS}"
        if not Path(sparsity.file).is_file():
            yield f"sparsity.file: there is no file {sparsity.file}; {wanted}"
        elif Path(sparsity.file).suffix != SAFETENSORS:
            yield f"sparsity.file: got {sparsity.file}; {wanted}"
    if isinstance(sparsity, ticket):
        yield from _ticket_problems(config, sparsity)


def _ticket_problems(config: Config, sparsity: ticket) -> Iterator[str]:
    if config.steps and sparsity.rewind >= config.steps and not is_resumable(Path(config.run_dir)):
        yield (
            f"sparsity.rewind: got {sparsity.rewind}, but a level has {config.steps} steps; give fewer, about a "
            f"hundredth of these"
        )
    if config.early_stopping is not None:
        yield (
            "early_stopping: every level of sparsity.name: ticket has all epochs; leave it out (the report finds the "
            "epoch of the lowest validation loss in each)"
        )
    if config.optimizer.drops_heads:
        yield (
            "optimizer.drop_heads_after: every level of sparsity.name: ticket starts from the same network, with all "
            "output layers; leave it out"
        )
    if config.compute.fault_tolerance == "shrink":
        yield (
            "compute.fault_tolerance: shrink cannot follow the levels of sparsity.name: ticket; set it to none, and "
            "the run resumes from its last checkpoint when a rank is lost"
        )
