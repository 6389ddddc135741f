"""Resume a run: from a checkpoint written by any number of ranks, or on the surviving ranks after a loss."""

import time
from fractions import Fraction
from pathlib import Path
from typing import Any

from structlearn.hpc import exchange
from structlearn.hpc.auto_exchange.choice import apply_choice
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.partition_checks import other_ranks_problem
from structlearn.hpc.config.frozen_config import load_previous_config
from structlearn.hpc.config.resume_rules import ConfigChange, config_changes, resume_objection
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.run_length import samples_per_step
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.config.sections.data_partition import CustomPartition
from structlearn.hpc.data.corrected_reading import CORRECTED_READING, check_names_decoded_alike, describe_misfit
from structlearn.hpc.data.dataset import fingerprints_match
from structlearn.hpc.engine import Engine
from structlearn.hpc.exchange import Exchange, PauseSchedule
from structlearn.hpc.files.checkpoints.manager import LoadedCheckpoint
from structlearn.hpc.files.checkpoints.sharded_tensors import join_shards
from structlearn.hpc.methods.loss_parameters import is_loss_parameter
from structlearn.hpc.methods.torch_state import set_rng_states
from structlearn.hpc.recovery.code_change import has_other_model_code
from structlearn.hpc.recovery.merge_ranks import load_consensus
from structlearn.hpc.recovery.survivor_agreement import SurvivorAgreement
from structlearn.hpc.run_folder import INHERITED_FILE
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.state.components import Components
from structlearn.hpc.state.run_state import RunProgress, RunState, build_schedule
from structlearn.hpc.state.training_state import LAZY_PARTS, custom_regularizers, load_custom_hooks, load_training_state
from structlearn.torch_utils.state_tree import materialize


def restore_checkpoint(engine: Engine, loaded: LoadedCheckpoint) -> list[ConfigChange]:
    """Restore a checkpoint, and return the configuration changes since it was written.

    A finished run continues if the changes give it more to train.

    Raises:
        ConfigError: the samples, their partition, the teacher or the model's code have changed, or the changes are
            not allowed.
    """
    shards = engine.components.training.shards
    loaded = join_shards(loaded, None if shards is None else shards.mesh, LAZY_PARTS)
    state, components, shared = engine.state, engine.components, loaded.shared
    corrections = [*shared["corrections"], *_check_samples(components, loaded)]
    if has_other_model_code(components, shared):
        hint = (
            f" (model.weights: {components.config.run_dir} gives it these weights)"
            if shared["place"]["ended_by"]
            else ""
        )
        raise ConfigError(
            f"model.name: {components.config.model.name} gives different outputs than when this run was trained, "
            f"with the same weights: its code has changed. Restore it, or start in a new run_dir{hint}"
        )
    given = components.given_config
    before, progress = checkpoint_config(given, loaded), RunProgress(**shared["place"])
    changed = config_changes(before, given)
    if changed and (why := resume_objection(progress.ended_by, progress.epoch, before, given, progress.step)):
        raise ConfigError(why)
    dropped = _restore_regularizers(components, shared)
    _restore_custom_regularizers(components, loaded)
    saved_choice = shared["record"].get("exchange_choice", {})
    saved_exchange = _checkpoint_exchange(apply_choice(before, saved_choice, loaded.world_size), components)
    state.load_shared_state(shared if _has_same_monitor(before, components, shared) else _without_patience(shared))
    state.costs.load_state_dict(shared["costs"])
    epoch_steps = _follow_new_epochs(state, components, before, shared["epoch_steps"], has_changes=bool(changed))
    # The teacher and the saved exchange were built for the uncut model; all that follows needs the saved shapes.
    components.training.cut_to(shared["pruning"])
    components.training.cuts.load_state_dict(shared["pruning"])
    _restore_user_objects(components, loaded)
    if changed and progress.ended_by:
        _reopen_finished_run(state, components)
    _continue_partition(state, components, shared)
    has_same_ranks = loaded.rank_state is not None and before.compute.shard == given.compute.shard
    if has_same_ranks and saved_exchange is components.exchange:
        _load_rank_state(state, components, loaded, epoch_steps)
    elif state.progress.ended_by:
        state.done_at_other_world_size = True
    else:
        _load_merged_state(state, components, loaded, saved_exchange, epoch_steps)
    _check_tokens_left(state, before, given)
    state.read_selected_weights(components)  # once the model has its weights
    if not state.progress.ended_by:
        state.record.exchange_choice = components.exchange_choice or {}
        _restore_schedule_and_callbacks(state, components, loaded, before)
        _restore_pruning(state, components, loaded)
        components.loader.load_state_dict(shared.get("stream", {}), state.steps_since_rewind(state.progress.step))
        known = shared["sources"]
        edited = [module for module, checksum in components.sources.items() if known.get(module, checksum) != checksum]
        changed += [ConfigChange(f"code of {module}", "", "changed") for module in edited] + dropped
        changed += [ConfigChange("structlearn", "", text) for text in corrections]
    if state.progress.epoch >= state.length.total_epochs and not state.progress.ended_by:
        _end_shortened_run(state, components)
    if changed or shared.get("beginning") != state.beginning_key:  # a new run would not have trained like this
        state.beginning_key = ""
    for change in changed:
        state.record.changes.append(state.progress.epoch + 1, state.progress.step, *change)
    return changed


def _follow_new_epochs(
    state: RunState, components: Components, before: Config, epoch_steps: int, *, has_changes: bool
) -> int | Fraction:
    """Realign the epochs of a changed run whose length is not in epochs, and convert its checkpoint's ``epoch_steps``.

    Returns:
        The total steps of the checkpoint's ranks that stand for one of the present epochs: as many steps of each rank,
        or with ``tokens`` as many tokens.
    """
    realigns = has_changes and before.length_key != "epochs" and state.length.levels == 1
    if realigns:
        state.length.realign(state.progress.epoch, state.progress.step)
    if before.tokens is not None:
        return Fraction(state.steps_per_epoch * components.samples_per_step, samples_per_step(before, ranks=1))
    if realigns and before.evaluation.every_steps:
        return epoch_steps // before.evaluation.every_steps * state.steps_per_epoch
    return epoch_steps


def _check_tokens_left(state: RunState, before: Config, now: Config) -> None:
    """Raise ConfigError if changed ``tokens`` leave no step to take."""
    if before.tokens != now.tokens and state.progress.step >= state.length.steps:
        raise ConfigError(
            f"tokens: they take {format_count(state.length.steps, 'step')}, but {state.progress.step:,} are done in "
            f"{now.run_dir}; give more"
        )


def _restore_user_objects(components: Components, loaded: LoadedCheckpoint) -> None:
    """Restore the changed attributes, and the state of a custom loss or task. Other ranks get those of rank 0."""
    saved = loaded.rank_state or loaded.shared
    if "task" not in saved and any(is_loss_parameter(name) for name, _ in components.model.named_parameters()):
        raise ConfigError(
            f"loss: it has trainable parameters, which {components.config.run_dir} has not trained so far; freeze "
            f"them with requires_grad_(False) to continue, or start in a new run_dir"
        )
    components.attributes.load_state_dict(saved.get("attributes", {}))
    components.task.load_state_dict(saved.get("task", {}))


def _restore_custom_regularizers(components: Components, loaded: LoadedCheckpoint) -> None:
    """Replace the state of rank 0 by this rank's own. Other ranks get that of the last, which is never a server."""
    regularizers = custom_regularizers(components.training)
    if regularizers:
        per_rank = loaded.rank_state or loaded.read_rank_state(loaded.world_size - 1)
        for regularizer, state in zip(regularizers, materialize(per_rank.get("custom_regularizers", [])), strict=False):
            if state:
                regularizer.load_state_dict(state)


def _restore_regularizers(components: Components, shared: dict[str, Any]) -> list[ConfigChange]:
    """Load the regularizers, and return what sharding drops of them. Raises ConfigError if a teacher has changed."""
    try:
        components.training.load_regularizers(shared)
    except ValueError as error:
        raise ConfigError(f"regularizers: {components.config.run_dir} cannot be resumed: {error}") from error
    if components.training.shards is not None and shared.get("regularizers", {}).get("SelfDistillation"):
        return [ConfigChange("pruning.distill", "true", "false")]
    return []


def _has_same_monitor(before: Config, components: Components, shared: dict[str, Any]) -> bool:
    """Return whether the run compares its models as the checkpoint did: by one score, and in one direction."""
    metrics = components.metrics
    saved_mode = shared["record"].get("metrics", {}).get("modes", {}).get(metrics.monitor)
    if saved_mode and saved_mode != metrics.mode(metrics.monitor):
        return False
    return before.monitor == components.config.monitor


def _without_patience(shared: dict[str, Any]) -> dict[str, Any]:
    """Return a shared state without the best values of early stopping and plateaus, for a run with a new monitor."""
    return shared | {"patience": None, "schedule": shared["schedule"] | {"plateau": None}}


def _restore_schedule_and_callbacks(
    state: RunState, components: Components, loaded: LoadedCheckpoint, before: Config
) -> None:
    """Undo the momentum that an earlier schedule may have set, and give the callbacks their state."""
    if before.schedule != components.config.schedule:
        for group, initial in zip(components.optimizer.param_groups, state.initial_groups, strict=True):
            group.update({key: value for key, value in initial.items() if key != "weight_decay"})  # `auto` sets it
    if components.config.callbacks:  # further ranks copy the state of the first ones
        per_rank = loaded.rank_state or loaded.read_rank_state(components.comm.rank % loaded.world_size)
        components.callbacks.load_state_dict(materialize(per_rank.get("callbacks", {})))


def _restore_pruning(state: RunState, components: Components, loaded: LoadedCheckpoint) -> None:
    """Give the pruning what this rank had gathered. Other ranks get that of the last, which is never a server."""
    cuts = components.training.cuts
    if "local" in cuts.state_dict().get("pruner", {}):
        per_rank = loaded.rank_state or loaded.read_rank_state(loaded.world_size - 1)
        local = materialize(per_rank["pruning"])
        cuts.load_state_dict({"pruner": {**loaded.shared["pruning"]["pruner"], "local": local}})
    cuts.fit_length(state.steps_per_epoch, state.length.steps, state.progress.step)


def _check_samples(components: Components, loaded: LoadedCheckpoint) -> list[str]:
    """Raise ConfigError unless the run has the data that its checkpoint was trained on.

    Returns:
        The correction of their reading, if that explains other samples.
    """
    shared = loaded.shared
    if shared["data"]["split"]["inherited"] and not components.data["split"]["inherited"]:
        raise ConfigError(
            f"run_dir: {Path(components.config.run_dir, INHERITED_FILE)} is missing, which holds the split and the "
            f"input scaling of model.weights; restore it, or start in a new run_dir"
        )
    config, found, known = components.config.data, components.data, shared["data"]
    check_names_decoded_alike(config, found, known)
    if fingerprints_match(shared["samples"], components.fingerprint):
        return []
    cause = "their checksum differs"
    if shared["samples_may_differ"]:
        cause = describe_misfit(config, found, known, is_tree=components.example_batch is not None)
        if not cause:
            return [CORRECTED_READING]
    is_custom = isinstance(config, CustomData)
    hint = " (a custom function must return the same samples in each job)" if is_custom else ""
    raise ConfigError(
        f"data: the samples are not those that this run was trained on until step {loaded.step} ({cause}); "
        f"restore them, or start in a new run_dir{hint}"
    )


def _continue_partition(state: RunState, components: Components, shared: dict[str, Any]) -> None:
    """Raise ConfigError if the ranks are to train on other shares than those of the checkpoint."""
    if state.progress.ended_by:
        return
    config, table = components.config, state.record["partition"]
    if shared.get("partition", "") != components.partition.checksum:
        shares = len(set(table.columns["rank"]))
        if shares != components.exchange.num_workers:
            raise ConfigError(other_ranks_problem(config, shares, components.comm.size))
        cause = "its code" if isinstance(config.data.partition, CustomPartition) else "the version of numpy"
        raise ConfigError(
            f"data.partition: it gives other shares than those that this run was trained on until step "
            f"{state.progress.step}; restore {cause}, or start in a new run_dir"
        )
    table.clear()
    table.columns.update(components.partition.class_counts)  # a new parameter server renumbers the ranks


def checkpoint_config(config: Config, loaded: LoadedCheckpoint) -> Config:
    """Return the configuration that a run had when it wrote a checkpoint.

    Args:
        config: the current configuration.
        loaded: the checkpoint.
    """
    return load_previous_config(Path(config.run_dir), loaded.run_id) or config


def reason_not_resumable(config: Config, loaded: LoadedCheckpoint) -> str:
    """Return why a checkpoint must be skipped: it has diverged, and the run is to continue. Otherwise return ""."""
    progress = loaded.shared["place"]
    before = checkpoint_config(config, loaded)
    continues = config_changes(before, config) and not resume_objection(
        progress["ended_by"], progress["epoch"], before, config, progress["step"]
    )
    return "the training loss was not finite any more" if progress["ended_by"] == "diverged" and continues else ""


def _checkpoint_exchange(before: Config, components: Components) -> Exchange:
    """Return the strategy that can read a checkpoint: the run's own, unless the section ``exchange`` has changed.

    It is built for the full-size model, before that is pruned as in the checkpoint.
    """
    if before.exchange == components.config.exchange:
        return components.exchange
    return exchange.build_exchange(
        before, SingleProcess(), components.model, components.optimizer, PauseSchedule(1, None, 1)
    )


def _reopen_finished_run(state: RunState, components: Components) -> None:
    """Allow a finished run to continue."""
    state.progress.ended_by = ""
    state.record["ranks"].clear()
    components.training.cuts.reopen()


def _end_shortened_run(state: RunState, components: Components) -> None:
    """End a run whose ``epochs`` were lowered to those already trained, with the best model so far."""
    made = state.progress.epoch
    if components.training.cuts.is_above_size:
        raise ConfigError(f"epochs: {made} are done, but the model is still above its budget; give {made + 1} or more")
    if not state.record.selected_epoch:
        raise ConfigError(
            f"epochs: {made} are done, but the run has continued since, and none of their networks was kept "
            f"(see the key answer); give {made + 1} or more"
        )
    state.progress.ended_by, state.last_saved = "epochs", None


def _load_rank_state(
    state: RunState, components: Components, loaded: LoadedCheckpoint, epoch_steps: int | Fraction
) -> None:
    """Restore the state that this rank had when it wrote the checkpoint, with ``epoch_steps`` of all ranks an epoch."""
    per_rank = loaded.rank_state
    assert per_rank is not None
    load_training_state(components.training, loaded.shared, per_rank)
    state.scaler.load_state_dict(per_rank.get("scaler", {}))
    components.exchange.load_state_dict(per_rank["exchange"])
    state.local_steps = per_rank["taken"]
    set_rng_states(per_rank["random"], components.device)
    if epoch_steps != state.steps_per_epoch * components.exchange.num_workers:  # batches of another size
        steps = sum(components.comm.all_gather(state.local_steps, "count steps"))
        redistribute_steps(state, components, steps, epoch_steps)
        state.skip_epoch_values()
        return
    state.load_epoch_values(per_rank)
    before, now = checkpoint_config(components.config, loaded), components.config
    if (before.data.batch_size, before.accumulate) == (
        now.data.batch_size,
        now.accumulate,
    ):  # else the position differs
        state.recurrent_state.load_state_dict(per_rank.get("carried", []), components.device)
    state.last_saved = (state.progress.step, state.progress.epoch)


def _load_merged_state(
    state: RunState,
    components: Components,
    loaded: LoadedCheckpoint,
    saved_exchange: Exchange,
    epoch_steps: int | Fraction,
) -> None:
    """Resume from the consensus model of a checkpoint with a different number of ranks or a different strategy.

    The steps are redistributed over the ranks. All other per-rank state is reset: the random generators, the losses of
    the current epoch, and the exchange state, except what the strategy inherits. Custom methods get the last rank's.

    Args:
        state: the run's state.
        components: the run's components.
        loaded: the checkpoint.
        saved_exchange: the strategy that wrote the checkpoint, which defines its consensus.
        epoch_steps: total steps of the checkpoint's ranks in one epoch.
    """
    steps = load_consensus(loaded, components.model, components.optimizer, saved_exchange, components.training.average)
    load_custom_hooks(components.training, loaded.read_rank_state(loaded.world_size - 1))
    if state.scaler.enabled:  # the last rank is never a dedicated server
        state.scaler.load_state_dict(materialize(loaded.read_rank_state(loaded.world_size - 1).get("scaler", {})))
    saved_states = (loaded.read_rank_state(rank)["exchange"] for rank in range(loaded.world_size))
    components.exchange.inherit_states(saved_states, loaded.world_size)
    redistribute_steps(state, components, steps, epoch_steps)
    state.skip_epoch_values()
    if loaded.world_size != components.comm.size:
        _record_resize(state, components, loaded.world_size)


def _record_resize(state: RunState, components: Components, before: int) -> None:
    """Record a change in the number of ranks."""
    state.record["resized"].append(step=state.progress.step, ranks_before=before, ranks=components.comm.size)


def continue_with_survivors(engine: Engine, components: Components, agreement: SurvivorAgreement, began: float) -> None:
    """Continue on the surviving ranks, from this rank's own state. Needs no communication: all have agreed.

    If a rank is lost at the end of an epoch that only some ranks have recorded, all ranks roll back into that epoch.

    Args:
        engine: this rank's engine.
        components: the same model and samples, rebuilt for fewer ranks.
        agreement: what the surviving ranks have agreed on.
        began: when the loss was noticed (time.monotonic).
    """
    state, before, training = engine.state, engine.components, components.training
    components.connect_training()
    consensus_errors = dict(agreement.consensus_errors)
    if state.rollback is not None and state.rollback[0]["place"]["epoch"] == agreement.epoch:
        shared, per_rank, unrecorded = state.rollback
        state.load_shared_state(shared)
        if training.pruner is not None:
            training.cuts.load_state_dict(shared["pruning"])
        state.load_epoch_values(per_rank)
        components.callbacks.load_state_dict(per_rank.get("callbacks", {}))
        training.auto_strength.load_state_dict(shared.get("auto_strength", {}))
        consensus_errors = dict(unrecorded) | consensus_errors
    state.rollback = None  # if another rank is lost in this epoch, later steps are kept
    assert state.progress.epoch == agreement.epoch
    epoch_steps, schedule = state.steps_per_epoch * before.exchange.num_workers, state.schedule.state_dict()
    position = before.loader.state_dict(state.steps_since_rewind(agreement.steps // before.exchange.num_workers))
    components.length.extra_epochs = state.length.extra_epochs
    state.length, state.schedule = components.length, build_schedule(components, state.initial_groups)
    state.schedule.load_state_dict(schedule)
    components.exchange.load_state_dict(agreement.exchange)
    if agreement.cut:
        training.follow(agreement.cut)
    training.cuts.catch_up(agreement.cuts_made)
    components.exchange.consensus_errors += sorted(consensus_errors.items())
    if components.config.tokens is not None:
        epoch_steps = state.steps_per_epoch * components.exchange.num_workers  # a rank's step keeps its tokens
    redistribute_steps(state, components, agreement.steps, epoch_steps)
    training.cuts.fit_length(state.steps_per_epoch, state.length.steps, state.progress.step)
    components.loader.load_state_dict(position, state.steps_since_rewind(state.progress.step))
    _record_resize(state, components, before.comm.size)
    now = time.monotonic()
    for rank in agreement.lost:
        state.record["lost"].append(
            step=state.progress.step,
            rank=rank,
            survivors=components.comm.size,
            mass=agreement.mass / len(agreement.lost),
            seconds=now - began,
        )
    state.last_saved = None
    engine.replace_components(components)


def redistribute_steps(state: RunState, components: Components, steps: int, before: int | Fraction) -> None:
    """Convert the steps taken with a different number of ranks or batch size into steps of the current ranks.

    The same fraction of the epoch counts as done, rounded down to whole steps. So at least one step of the epoch
    is left, unless asynchronous ranks had run past its end.

    Epochs, schedule and sample order thus remain functions of the progress alone, and less than one step is lost.
    Rejected: keeping the total number of steps; restarting the epoch; allowing a different number of ranks for gossip
    only.

    Args:
        state: the run's state, at the progress of the earlier ranks.
        components: the run's components, for the current ranks.
        steps: total steps taken by the earlier ranks.
        before: total steps of the earlier ranks in one epoch; with ``tokens``, in the tokens of a current epoch.
    """
    state.recurrent_state.reset()  # the ranks now read other positions of the text
    progress, workers = state.progress, components.exchange.num_workers
    whole = state.steps_per_epoch * workers
    # With a budget in steps, an epoch keeps its length, and each rank continues at the same step.
    epochs = 0 if components.config.steps else progress.epoch
    total = epochs * whole + max(0, steps - epochs * before) * whole // before
    state.local_steps = components.exchange.local_step_count(total)
    progress.step = total // workers
    if components.config.tokens is not None:  # it continues at the same token, which may be another step
        state.length.realign(progress.epoch, progress.step)
