"""What a run says before its first step."""

from collections.abc import Iterator
from pathlib import Path

from torch import nn

from structlearn.arguments.exchange_labels import describe_exchange, respell_exchanges
from structlearn.arguments.method_defaults import FEW_OUTPUTS, SGD_LR
from structlearn.hpc.accelerator import device_setup
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.checks.exchange_warnings import single_rank_warnings
from structlearn.hpc.config.checks.partition_checks import skewed_data_warnings
from structlearn.hpc.config.checks.weak_choices import (
    random_mask_warnings,
    repeated_data_warnings,
    weak_choice_warnings,
)
from structlearn.hpc.config.default_optimizer import (
    describe_optimizer,
    explain_default_optimizer,
    keys_that_need_sgd,
)
from structlearn.hpc.config.resume_rules import ConfigChange, describe_changes
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.run_length import with_known_steps
from structlearn.hpc.config.sections.optimizer import Sgd
from structlearn.hpc.data.partition.class_counts import describe_shares
from structlearn.hpc.engine import Engine
from structlearn.hpc.exchange.sync_batch_norm import batch_norm_warnings
from structlearn.hpc.files.checkpoints.manager import LoadedCheckpoint
from structlearn.hpc.methods.loss_parameters import count_model_parameters
from structlearn.hpc.reporting.progress_display import ProgressDisplay
from structlearn.hpc.run_folder import (
    keep_complete_record,
)
from structlearn.hpc.run_warnings import clear_warnings, save_warnings
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.object_names import OBJECT_PREFIX
from structlearn.hpc.state.components import Components
from structlearn.scala.layer_conversion import adapted_outputs


def show_opening_lines(display: ProgressDisplay, first: str, engine: Engine) -> None:
    """Show what the run is, its samples, the path of tensors between ranks, and the choice of ``exchange: auto``."""
    components = engine.components
    display.message(first)
    display.message(components.split_sizes)
    if len(partition := engine.state.record["partition"]):
        display.message(describe_shares(partition.columns, components.data["labels"]))
    if components.comm.size > 1:
        display.message(f"tensors go through {components.comm.transport}")
    if choice := engine.state.record.exchange_choice:
        verb = "takes" if components.measuring_s else "keeps"
        display.message(respell_exchanges(f"exchange auto {verb} {choice['label']}: {choice['reason']}"))


def show_changes_and_warnings(display: ProgressDisplay, changed: list[ConfigChange], engine: Engine) -> None:
    """Show the keys that have changed since the last attempt, and warn of weak choices."""
    components, position = engine.components, engine.state.progress
    config = with_known_steps(components.given_config, components.comm.size, components.parameters)
    if changed:
        first = f"step {position.step + 1}" if config.steps else f"epoch {position.epoch + 1}"
        since = "the run ends here" if position.ended_by else f"from {first} on"
        display.message(f"{since}: {describe_changes(changed)}")
    if not position.ended_by:
        outputs = adapted_outputs(components.model)
        warnings = list(weak_choice_warnings(config, components.comm.size, components.length.steps, outputs))
        warnings += single_rank_warnings(config, components.comm.size)
        warnings += skewed_data_warnings(components.config, components.comm.size)
        warnings += random_mask_warnings(config, components.data["task"], components.data["outputs"])
        warnings += batch_norm_warnings(components.config, components.model, components.comm.size)
        warnings += _slow_sgd_warnings(components)
        if "train" in components.split_counts:  # a stream may be endless
            loader = components.loader
            warnings += repeated_data_warnings(config, loader.steps_per_epoch, loader.skipped_steps)
        if reason := explain_default_optimizer(config):
            display.message(reason)
            if not config.optimizer.is_sgd:  # SGD gets a warning where it does harm
                save_warnings(Path(config.run_dir), [reason], "notes")
        if outputs > FEW_OUTPUTS:
            display.message(
                f"the scaled layers and any penalty on them are adapted to {outputs:,} outputs; pruning.init_std: 1 "
                f"gives the published form"
            )
        clear_warnings(Path(config.run_dir), "attempt")
        pruning = engine.reporter.pruning
        save_warnings(Path(config.run_dir), [*warnings, *pruning.start_warnings()], "attempt")
        for text in (*warnings, *pruning.start_messages(config.epochs), *pruning.start_warnings()):
            display.message(text)
        notice = device_setup.slow_precision_notice(config.compute, components.device)
        if notice:
            display.message(f"note: {notice}")


def _slow_sgd_warnings(components: Components) -> Iterator[str]:
    """Yield a warning if SGD's default rate meets a new model of sequences, which may be the user's own."""
    config = components.config
    if not isinstance(config.optimizer, Sgd) or config.optimizer.lr != SGD_LR:
        return
    kinds = (nn.RNNBase, nn.RNNCellBase, nn.Embedding, nn.EmbeddingBag, nn.MultiheadAttention)
    has_sequences = any(isinstance(module, kinds) for module in components.model.modules())
    if has_sequences and not components.training.setting.trained:
        without = "".join(f", without {key}" for key in keys_that_need_sgd(config))
        yield (
            f"optimizer: sgd at its default rate of {SGD_LR:g} learns little in a model with embeddings, attention or "
            f"recurrent layers; give a higher optimizer.lr, or take optimizer.name: auto or adamw{without}"
        )


def opening_line(
    config: Config, comm: Communicator, components: Components, engine: Engine, loaded: LoadedCheckpoint | None
) -> str:
    """Return the run's folder, model, data and methods, and where it resumes."""
    parameters = count_model_parameters(components.model)
    choices = [f"optimizer: {describe_optimizer(config)}"]
    for key, section in (("pruning", config.pruning), ("sparsity", config.sparsity)):
        if section and section.name != "none":
            choices.append(f"{key}: {section.name.removeprefix(OBJECT_PREFIX)}")
    if comm.size > 1:
        choices.append(f"exchange: {describe_exchange(vars(components.config.exchange), comm.size)}")
    position = ""
    if loaded is not None:
        before = f"was done ({engine.state.progress.ended_by})" if engine.state.progress.ended_by else "resumed"
        position = f"; {before} at epoch {engine.state.progress.epoch}, step {engine.state.progress.step}"
        if loaded.world_size != comm.size:
            position += f", from a checkpoint of {format_count(loaded.world_size, 'rank')}"
    return (
        f"{config.run_dir}: {config.model.name} ({parameters:,} parameters) on {config.data.name}, "
        f"{format_count(comm.size, 'rank')} on {components.device.type}{position}\n{', '.join(choices)}"
    )


def keep_earlier_result(display: ProgressDisplay, run_dir: Path, loaded: LoadedCheckpoint | None) -> None:
    """Keep a complete record whose last epochs are trained again, as when a purge has taken the last checkpoint."""
    if loaded is None or loaded.shared["place"]["ended_by"]:
        return
    copy = keep_complete_record(run_dir)
    if copy is not None:
        display.message(
            f"note: this run had ended, and resumes from an earlier checkpoint; its record is kept as {copy}"
        )
