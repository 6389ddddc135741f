"""Build a run's components from its configuration, and train it. ``structlearn.hpc.rank`` is the caller."""

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext, suppress
from dataclasses import asdict, replace
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.arguments.exchange_labels import describe_exchange
from structlearn.arguments.used_values import UsedValue
from structlearn.hpc import data, exchange
from structlearn.hpc.accelerator import device_setup
from structlearn.hpc.accelerator.backend_selection import select_backend
from structlearn.hpc.auto_exchange.choice import apply_choice, choose_exchange, earlier_choice
from structlearn.hpc.callbacks.build_callbacks import build_callbacks
from structlearn.hpc.callbacks.gradient_statistics import GradientNoiseCallback
from structlearn.hpc.code_copy.activation import note_imported_modules
from structlearn.hpc.code_copy.names import names_in_values
from structlearn.hpc.code_copy.run_code import RunCode, begin_run_code, update_run_code
from structlearn.hpc.comm.communicator import Communicator, find_differing_ranks
from structlearn.hpc.comm.shard_groups import ShardGroups, open_shard_groups, reporting_lost_ranks
from structlearn.hpc.config.checks.exchange_warnings import single_rank_warnings
from structlearn.hpc.config.checks.weak_choices import repeated_data_warnings, weak_choice_warnings
from structlearn.hpc.config.default_optimizer import describe_optimizer
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.frozen_config import (
    check_can_resume,
    check_no_complete_record,
    check_same_experiment,
    freeze_config,
)
from structlearn.hpc.config.halving_rung import ENDED_BY_RUNG, requested_rung
from structlearn.hpc.config.identity import added_key_defaults, compute_run_id
from structlearn.hpc.config.input_paths import save_input_checksums, with_original_paths
from structlearn.hpc.config.loading import config_to_dict, config_to_yaml
from structlearn.hpc.config.moved_inputs import describe_moves
from structlearn.hpc.config.rehearsal_log import is_rehearsal
from structlearn.hpc.config.resume_rules import ConfigChange, describe_changes
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.run_length import RunLength, tokens_per_step, with_known_steps
from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.config.sections.exchange import AutoExchange, Gossip, count_workers
from structlearn.hpc.config.source_checksums import custom_source_checksums
from structlearn.hpc.data import BatchLoader, DataSet
from structlearn.hpc.data.image_preprocessing import ImageSteps, load_zca, save_zca
from structlearn.hpc.data.sample_history import MAX_RECORDED_WINDOWS, SampleHistory
from structlearn.hpc.data.scored_samples import scored_samples_checksum
from structlearn.hpc.data.split_overlap import overlap_warnings
from structlearn.hpc.data.train_test_split import describe_split
from structlearn.hpc.data.trees.stream import SEED_ADVICE
from structlearn.hpc.engine import Engine
from structlearn.hpc.exchange import PauseSchedule
from structlearn.hpc.exchange.gossip_peers import matrix_checksum
from structlearn.hpc.files.checkpoints.manager import CheckpointManager, LoadedCheckpoint
from structlearn.hpc.files.heartbeat import Heartbeat, remove_heartbeats_from
from structlearn.hpc.files.record import Record, RecordWriter
from structlearn.hpc.files.record_file import software_versions
from structlearn.hpc.methods.build_model import is_sized_by_data
from structlearn.hpc.methods.pretrained import data_inheritance, load_weights
from structlearn.hpc.methods.resolved_options import custom_method_attributes
from structlearn.hpc.methods.run_model import build_run_model
from structlearn.hpc.methods.used_values.attribute import UsedValues
from structlearn.hpc.methods.used_values.of_data import data_choices
from structlearn.hpc.methods.used_values.of_methods import pruner_choices
from structlearn.hpc.methods.used_values.of_optimizer import auto_choices
from structlearn.hpc.methods.used_values.of_ranks import rank_choices
from structlearn.hpc.methods.used_values.of_scores import monitor_choice
from structlearn.hpc.recovery.abort import abort_all_ranks
from structlearn.hpc.recovery.fault_tolerance import FaultTolerantRun
from structlearn.hpc.recovery.resume import reason_not_resumable, restore_checkpoint
from structlearn.hpc.recovery.shorter_runs import find_beginning_key, resume_shorter_run
from structlearn.hpc.rehearsal import RehearsalEngine
from structlearn.hpc.reporting.final_table import print_final_report, print_final_tables
from structlearn.hpc.reporting.learning_failure import detect_learning_failure
from structlearn.hpc.reporting.loggers import RunLoggers
from structlearn.hpc.reporting.progress_display import ProgressDisplay, SilentDisplay, TeeDisplay, open_display
from structlearn.hpc.run_folder import (
    CHECKPOINTS_DIR,
    RECORD_FILE,
    SAMPLES_FILE,
    OutputLog,
    has_results,
    is_resumable,
    keep_complete_record,
    last_saved_epoch,
)
from structlearn.hpc.run_warnings import clear_warnings, save_warnings, show_and_save
from structlearn.hpc.runtime.console import format_count, message_stream, print_line
from structlearn.hpc.runtime.errors import EXIT_STOPPED, ConfigError, RunError
from structlearn.hpc.runtime.object_names import OBJECT_PREFIX
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.state.components import Components, StopFlag
from structlearn.hpc.state.training_state import LAZY_PARTS
from structlearn.hpc.task.metrics.score_code import find_score_code
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.torch_utils.optimizer_traits import optimizer_traits

EXIT_DONE: Final = 0


def train_run(
    config: Config, comm: Communicator, stop: StopRequest, *, progress: str = "auto", as_json: bool = False
) -> int:
    """Train one run on connected ranks. Collective. The caller has locked the run's folder.

    Args:
        config: the run; a folder with checkpoints is resumed.
        comm: the ranks.
        stop: set by signals.
        progress: auto, bar, plain or none.
        as_json: end with one JSON object on standard output; everything else goes to standard error.

    Returns:
        The exit code: 0 done or paused at a rung, 75 stopped and resumable.
    """
    engine, display = _start_engine(config, comm, stop, progress, as_json)
    fault_tolerance = FaultTolerantRun(engine, _rebuild_for_survivors)
    run_dir = Path(config.run_dir).absolute()
    timeout_s = config.compute.deadline_s / 2  # the other ranks wait for rank 0 meanwhile
    loggers = RunLoggers(
        map(asdict, config.loggers),
        run_dir,
        lambda: {"epoch": last_saved_epoch(run_dir)},
        lambda: stop.requested,
        timeout_s,
    )
    with closing(fault_tolerance), loggers:
        while True:
            if engine.components.comm.rank == 0:  # another process, if rank 0 was lost
                loggers.start({"epoch": engine.state.progress.epoch})
            with closing(display), reporting_lost_ranks() if config.compute.shard > 1 else nullcontext():
                if (summary := fault_tolerance.attempt(display)) is not None:
                    break
            fault_tolerance.shrink()
            display = _open_display(engine, progress, as_json)
        if engine.components.comm.rank == 0:
            print_final_report(summary, config, progress=progress, as_json=as_json)
            print_final_tables(summary, config, OutputLog.unless_captured(Path(config.run_dir)))
    return EXIT_DONE if summary["state"] == "done" or summary["ended_by"] == ENDED_BY_RUNG else EXIT_STOPPED


def _start_engine(
    config: Config, comm: Communicator, stop: StopRequest, progress: str, as_json: bool
) -> tuple[Engine, ProgressDisplay]:
    """Build the engine and the display, ready for the first step."""
    _check_configs_equal(config, comm)
    if comm.rank == 0:
        _prepare_run_folder(config)
    comm.barrier("make the run folder")

    def notify(text: str) -> None:
        if comm.rank == 0:  # at once, for a copy of the data may take long; and even if progress is "none"
            print_line(f"structlearn: {text}", sys.stderr)
            print_line(f"structlearn: {text}", OutputLog.unless_captured(Path(config.run_dir)))

    components = build_components(config, comm, stop, notify)
    engine = RehearsalEngine(components) if is_rehearsal(Path(config.run_dir)) else Engine(components)
    engine.state.beginning_key = find_beginning_key(components)
    loaded = components.checkpoints.load(partial(reason_not_resumable, config), LAZY_PARTS)
    changed: list[ConfigChange] = []
    if loaded is not None:
        changed = restore_checkpoint(engine, loaded)
        for text in loaded.skipped:
            notify(text)
    elif not resume_shorter_run(engine, notify):
        engine.prepare_to_train()  # before a rank can be lost, and before the model's size is shown
    display = _open_display(engine, progress, as_json)
    engine.state.progress.seconds += 0.0 if engine.state.progress.ended_by else components.measuring_s
    if comm.rank == 0:
        _show_opening_lines(display, _opening_line(config, comm, components, engine, loaded), engine)
        _show_changes_and_warnings(display, changed, engine)
        _keep_earlier_result(display, Path(config.run_dir), loaded)
        _resume_used_values(engine, components.used_values, resumes=loaded is not None)
        _note_code(engine, resumes=loaded is not None)
    return engine, display


def _prepare_run_folder(config: Config) -> None:
    run_dir = Path(config.run_dir)
    if has_results(run_dir):  # checked again under the lock: another process may have come first
        check_same_experiment(config)
        check_can_resume(config)
    if not is_resumable(run_dir):
        check_no_complete_record(run_dir)
    freeze_config(config)
    if not is_resumable(run_dir):
        clear_warnings(run_dir, "run")
        clear_warnings(run_dir, "notes")


def _resume_used_values(engine: Engine, used_values: UsedValues, *, resumes: bool) -> None:
    if resumes:
        record_file = Path(engine.components.config.run_dir) / RECORD_FILE
        used_values.resume(record_file, trains=not engine.state.progress.ended_by)


def _note_code(engine: Engine, *, resumes: bool) -> None:
    """Store which code trains from here on. A finished run keeps the code that has trained it."""
    config = engine.components.given_config
    if not engine.state.progress.ended_by:
        names = names_in_values(config)
        note_imported_modules(names)
        scores = find_score_code(config, engine.components.metrics.origins)
        begin_run_code(Path(config.run_dir), names, resumes=resumes, scores=scores)
    if code := RunCode.read(Path(config.run_dir)):
        engine.components.heartbeat.set_fact("code_checksum", code.checksum)


def _keep_earlier_result(display: ProgressDisplay, run_dir: Path, loaded: LoadedCheckpoint | None) -> None:
    """Keep a complete record whose last epochs are trained again, as when a purge has taken the last checkpoint."""
    if loaded is None or loaded.shared["place"]["ended_by"]:
        return
    copy = keep_complete_record(run_dir)
    if copy is not None:
        display.message(f"this run had ended, and resumes from an earlier checkpoint; its record is kept as {copy}")


def _show_opening_lines(display: ProgressDisplay, first: str, engine: Engine) -> None:
    """Show what the run is, its samples, the path of tensors between ranks, and the choice of ``exchange: auto``."""
    components = engine.components
    display.message(first)
    display.message(components.split_sizes)
    if components.comm.size > 1:
        display.message(f"tensors go through {components.comm.transport}")
    if choice := engine.state.record.exchange_choice:
        verb = "takes" if components.measuring_s else "keeps"
        display.message(f"exchange auto {verb} {choice['label']}: {choice['reason']}")


def _show_changes_and_warnings(display: ProgressDisplay, changed: list[ConfigChange], engine: Engine) -> None:
    components, position = engine.components, engine.state.progress
    config = with_known_steps(components.given_config, components.comm.size, components.parameters)
    if changed:
        first = f"step {position.step + 1}" if config.steps else f"epoch {position.epoch + 1}"
        since = "the run ends here" if position.ended_by else f"from {first} on"
        display.message(f"{since}: {describe_changes(changed)}")
    if not position.ended_by:
        warnings = list(weak_choice_warnings(config, components.comm.size, components.length.steps))
        warnings += single_rank_warnings(config, components.comm.size)
        if "train" in components.split_counts:  # a stream may be endless
            loader = components.loader
            warnings += repeated_data_warnings(config, loader.steps_per_epoch, loader.skipped_steps)
        clear_warnings(Path(config.run_dir), "attempt")
        save_warnings(Path(config.run_dir), warnings, "attempt")
        for text in (*warnings, *engine.reporter.pruning.start_messages(config.epochs)):
            display.message(text)
        notice = device_setup.slow_precision_notice(config.compute, components.device)
        if notice:
            display.message(notice)


def _open_display(engine: Engine, progress: str, as_json: bool) -> ProgressDisplay:
    """Return the display for the rest of the run; ranks other than 0 show nothing."""
    components = engine.components
    if components.comm.rank > 0:
        return SilentDisplay()
    epochs, steps = None if components.config.steps else components.length.total_epochs, components.length.total_steps
    open_on = partial(
        open_display, epochs=epochs, steps=steps, first_step=engine.state.progress.step,
        samples_per_step=components.samples_per_step,
        tokens_per_step=tokens_per_step(components.config, components.comm.size),
    )  # fmt: skip
    log = OutputLog.unless_captured(Path(components.config.run_dir))
    return TeeDisplay(open_on(progress, out=message_stream(as_json)), open_on("plain", out=log))


def build_components(given: Config, comm: Communicator, stop: StopFlag, notify: Callable[[str], None]) -> Components:
    """Build the components of a run, ready for an engine. Collective.

    Args:
        given: the run; its folder must exist and hold the frozen configuration.
        comm: the ranks.
        stop: set when the run has been asked to stop.
        notify: called with messages for the user; it is enough to show those of rank 0.
    """
    kept = earlier_choice(given, comm)
    config = apply_choice(given, kept, comm.size)
    device_setup.configure_torch(config.compute, comm)
    device = device_setup.select_device(config.compute, comm)
    on_error = partial(abort_all_ranks, config=config, comm=comm, holding=True)
    with_backend = partial(select_backend, config, device=device, on_error=on_error)
    comm, groups = with_backend(comm), None
    if config.compute.shard > 1:
        groups = open_shard_groups(comm, config.compute.shard, device, config.compute.deadline_s, with_backend)
    dataset, pretrained = _load_data_and_weights(config, comm, notify)
    fingerprint, split_sizes = dataset.fingerprint(), describe_split(dataset)
    split_counts = {str(name): len(part) for name, part in dataset.parts().items() if not part.is_stream}
    evaluation = config.evaluation
    dataset = data.limit_evaluation_samples(dataset, config.data, evaluation.samples, config.seed, evaluation.subset)
    for note in dataset.notes:
        show_and_save(Path(config.run_dir), comm.rank, notify, "notes", note)
    _check_data_equal(f"{fingerprint} {len(dataset.train)}", comm)  # that of a stream does not cover its length
    workers = count_workers(config.exchange, comm.size)
    worker_rank = comm.rank - (comm.size - workers)  # below 0: a dedicated parameter server, which is rank 0
    loader = data.build_loader(
        dataset,
        config.data,
        device,
        seed=config.seed,
        rank=worker_rank if worker_rank >= 0 else None,
        world_size=workers,
        deadline_s=config.compute.deadline_s,
        channels_last=config.compute.channels_last,
        sharing=device_setup.ranks_per_device(device, comm),
        cores=device_setup.cores_per_rank(comm),
        keep=not config.uses_custom_code,
    ).with_accumulation(config.accumulate)
    loader, order_note = data_inheritance.continue_order(loader, config, dataset, fingerprint, pretrained)
    if order_note:
        show_and_save(Path(config.run_dir), comm.rank, notify, "notes", order_note)
    built = build_run_model(config, dataset, loader, pretrained, device, comm, notify, groups)
    if built.training.shards is not None:
        built.training.shards.reshard()  # after the trials of the task
    choice = kept or choose_exchange(given, built, loader, comm)
    config = with_known_steps(apply_choice(given, choice, comm.size), comm.size, built.parameters)
    of_model = built._asdict()
    choices = of_model.pop("choices") | data_choices(config, dataset, loader) | rank_choices(config, comm, device)
    used_values = UsedValues(given, config, choices, lambda record: _current_choices(components, record))
    checksums = _scored_samples_checksums(config, dataset) if comm.rank == 0 else {}
    splits = {
        "split_sizes": _split_sizes_json(split_counts, dataset),
        "scored_samples": json.dumps(comm.all_gather(checksums, "hear which samples are scored")[0]),
    }
    of_ranks = _build_rank_components(
        config, given, comm, loader, built.model, built.optimizer, built.data, device, used_values, splits, groups
    )

    def training_inputs(count: int) -> Iterator[Any]:
        for batch in loader.unaugmented_batches(count):
            yield built.scoring_batches.inputs(batch)

    components: Components = Components(
        config=config,
        given=None if given is config else given,
        device=device,
        callbacks=build_callbacks(
            config,
            built.model,
            built.optimizer,
            built.task,
            of_ranks["exchange"],
            lambda: components.lr,
            notify,
            training_inputs,
        ),
        fingerprint=fingerprint,
        example_batch=dataset.example_batch,
        split_sizes=split_sizes,
        split_counts=split_counts,
        sources=comm.all_gather(custom_source_checksums([config]), "hear which code rank 0 has")[0],
        stop=stop,
        rung=requested_rung(),
        exchange_choice=choice if isinstance(given.exchange, AutoExchange) else None,
        measuring_s=choice["measured"]["seconds"] if choice and not kept else 0.0,
        used_values=used_values,
        recorded_splits=splits,
        **of_model,
        **of_ranks,
    )
    if built.training.shards is not None:  # a hook may call the model without a backward pass
        components.callbacks.after_hook = built.training.shards.reshard
    return components


def _current_choices(components: Components, record: Record) -> dict[str, UsedValue]:
    """Return the choices that a checkpoint or the training may change."""
    config, training = components.config, components.training
    entries = pruner_choices(config, training) | auto_choices(config, training) | monitor_choice(config, record)
    entries["record.noise_every"] = {"reason": "the gradient noise is not measured"}
    for callback in components.callbacks.builtin:
        if isinstance(callback, GradientNoiseCallback) and callback.interval is not None:
            entries["record.noise_every"] = {"value": callback.interval}
    return entries


def _split_sizes_json(counts: dict[str, int], scored: DataSet) -> str:
    """Return the attribute `split_sizes`, given the sizes of the splits and the data after `evaluation.samples`."""
    sizes: dict[str, int | None] = {name: counts.get(name) for name in scored.parts()}
    for name, part in (("valid", scored.valid), ("test", scored.test)):
        if len(part) != sizes[name]:
            sizes[f"{name}_scored"] = len(part)
    return json.dumps(sizes)


def _scored_samples_checksums(config: Config, scored: DataSet) -> dict[str, str]:
    """Return the attribute `scored_samples`, given the data after `evaluation.samples`."""
    assert scored.split is not None
    checksums = {}
    for (name, part), positions in zip(scored.parts().items(), scored.split.indices, strict=True):
        if name == "train" or not len(part):
            continue
        history = None
        if not part.in_memory:
            with suppress(RunError):  # a resumed run can do without a damaged file
                history = data_inheritance.load_history(Path(config.run_dir))
            if history is None:
                continue
        checksums[str(name)] = scored_samples_checksum(
            name, part, np.asarray(positions), config.data, scored.details, history
        )
    return checksums


def _load_data_and_weights(
    config: Config, comm: Communicator, notify: Callable[[str], None]
) -> tuple[DataSet, load_weights.PretrainedWeights | None]:
    """Return the run's data, and the trained weights that it starts from unless it resumes. Collective."""
    run_dir, staged = Path(config.run_dir), _stage_data(config.data, comm, notify)
    resumes = comm.all_gather(is_resumable(run_dir), "look for a checkpoint")[0]
    warn = partial(show_and_save, run_dir, comm.rank, notify, "run")
    pretrained = None if resumes else load_weights.read_configured_weights(config, warn)
    inherited = (
        data_inheritance.load_inheritance(run_dir)
        if resumes
        else data_inheritance.inherit_data_settings(pretrained, staged)
    )
    earlier_version = resumes and not (run_dir / SAMPLES_FILE).exists()  # those took a target of -100 for a class
    classes = (str(IGNORE_INDEX),) if earlier_version else ()
    zca = load_zca(run_dir) if resumes and ImageSteps.from_config(config.data).zca else None
    # All ranks must agree on whether they search a corpus for its vocabulary.
    outputs = comm.all_gather(data_inheritance.load_outputs(run_dir), "hear the vocabulary")[0] if resumes else None
    prior = data.PriorTraining(inherited, resumed=has_results(run_dir), classes=classes, zca=zca, outputs=outputs)
    limits = data.ReadLimits(
        config.compute.deadline_s,
        config.evaluation.samples,
        needs_length=config.length_key == "epochs",
        sizes_model=is_sized_by_data(config.model),
    )
    dataset = data.load_dataset(
        staged, config.seed, prior, check_files=comm.rank == 0, comm=comm, report=notify, limits=limits
    )
    for text in describe_moves(config):
        notify(text)
    if comm.rank == 0 and not resumes:
        save_input_checksums(config)
        if dataset.preprocessing is not None and dataset.preprocessing.zca is not None:
            save_zca(dataset.preprocessing.zca, run_dir)
        history = None
        has_many_windows = config.data.facts.inputs == "tokens" and len(dataset.train) > MAX_RECORDED_WINDOWS
        if not has_many_windows and not dataset.train.is_large:
            history = SampleHistory.from_dataset(dataset, inherited.history if inherited else None)
        data_inheritance.save_inheritance(run_dir, history, inherited, dataset.outputs)
        for warning in overlap_warnings(dataset, history):
            warn(warning)
    return dataset, pretrained


def _stage_data(config: DataConfig, comm: Communicator, notify: Callable[[str], None]) -> DataConfig:
    """Return the section ``data``, pointing to a node-local copy of the data if one is configured. Collective."""
    if not isinstance(config, ImageFolders) or config.stage is None:
        return config
    from structlearn.hpc.images.node_staging import stage_on_nodes

    root = Path(config.root).expanduser()
    copies = comm.local_rank == 0
    return replace(
        config, root=str(stage_on_nodes(root, config.stage, copies=copies, gather=comm.all_gather, log=notify))
    )


def _rebuild_for_survivors(components: Components, comm: Communicator) -> Components:
    """Rebuild the components for the surviving ranks, with the same model and samples. Collective over them."""
    if comm.rank == 0:
        remove_heartbeats_from(Path(components.config.run_dir), comm.size)
    loader = components.loader.for_rank(comm.rank, comm.size)
    chosen = components.given_config.with_exchange(components.config.exchange)
    config = with_known_steps(chosen, comm.size, components.parameters)
    rebuilt = _build_rank_components(
        config, components.given_config, comm, loader, components.model, components.optimizer,
        components.data, components.device, components.used_values, components.recorded_splits,
    )  # fmt: skip
    survivors = replace(components, config=config, **rebuilt)
    survivors.exchange.structure_version = components.training.version
    return survivors


def _build_rank_components(
    config: Config,
    given: Config,
    comm: Communicator,
    loader: BatchLoader,
    model: nn.Module,
    optimizer: Optimizer,
    about: dict[str, Any],
    device: torch.device,
    used_values: UsedValues,
    splits: dict[str, str],
    groups: ShardGroups | None = None,
) -> dict[str, Any]:
    """Build the components that depend on the set of ranks. Collective. ``given`` may have ``exchange.name: auto``."""
    run_dir, identity = Path(config.run_dir), compute_run_id(given)
    length, workers = RunLength.of(config, loader.steps_per_epoch), count_workers(config.exchange, comm.size)
    pause_schedule = PauseSchedule(length.steps_per_epoch, config.checkpoint.every_steps, workers, length.epoch_start)
    deadline_s = config.compute.deadline_s

    @cache
    def constant() -> dict[str, Any]:
        return {
            "run_id": identity,
            "config": config_to_yaml(with_original_paths(given)),
            "added_keys": json.dumps(added_key_defaults(given), separators=(",", ":")),
            "versions": _versions_json(comm.vendor, comm.transport, device),
            **splits,
            **({"has_user_root": 1} if "root" in given.data.facts.user_files else {}),
            **custom_method_attributes(given),
        }

    def attributes(record: Record, state: str, ended_by: str) -> dict[str, Any]:
        failed = ""
        if state == "done":
            custom_loss = config.loss is not None
            failed = detect_learning_failure(about, record.selected_row(), ended_by, custom_loss=custom_loss)
        account = optimizer_traits(optimizer).explain()
        code = update_run_code(run_dir, has_ended=state != "running")
        if code:
            heartbeat.set_fact("code_checksum", code.checksum)
        return {
            **constant(),
            **used_values.attributes(record),
            **(code.record_attributes() if code else {}),
            "world_size": len(record["exchange"]),
            "state": state,
            "ended_by": ended_by,
            "failed": failed,
            "outputs": about["outputs"],
            **({"optimizer_account": account} if account else {}),
        }

    build_exchange = (
        exchange.build_exchange if groups is None else partial(exchange.build_sharded_exchange, groups=groups)
    )
    facts = {"run_id": identity, "epochs": config.total_epochs}
    if comm.size > 1:
        facts["communication"] = describe_exchange(vars(config.exchange), comm.size)
    heartbeat = Heartbeat(run_dir, comm.rank, comm.size, facts)
    return {
        "comm": comm,
        "loader": loader,
        "length": length,
        "exchange": build_exchange(config, comm, model, optimizer, pause_schedule),
        "checkpoints": CheckpointManager(run_dir / CHECKPOINTS_DIR, comm, identity, config.checkpoint.keep, deadline_s),
        "heartbeat": heartbeat,
        "record_file": RecordWriter(run_dir / RECORD_FILE if comm.rank == 0 else None, attributes, deadline_s),
    }


@cache
def _versions_json(mpi_vendor: str, transport: str, device: torch.device) -> str:
    """Return the record's versions, transport and hardware. Reading metadata is slow, so it is done once."""
    hardware = device_setup.describe_device(device)
    return json.dumps(software_versions(mpi_vendor) | {"transport": transport, "hardware": hardware})


def _check_configs_equal(config: Config, comm: Communicator) -> None:
    """Check that all ranks have the same configuration. Otherwise they would corrupt each other's work, or hang."""
    mine = {
        key: value for key, value in flatten_keys(config_to_dict(config)).items() if key not in {"run_dir", "data.root"}
    }
    if isinstance(config.exchange, Gossip) and comm.size > 1:
        mine["checksum of exchange.matrix"] = matrix_checksum(config.exchange, comm.size)
    everyone = comm.all_gather(mine, "compare configurations")
    for rank, theirs in enumerate(everyone):
        first, missing = everyone[0], "(not set)"
        if keys := sorted(key for key in first.keys() | theirs.keys() if first.get(key) != theirs.get(key)):
            listed = ", ".join(f"{key} {theirs.get(key, missing)!r}, not {first.get(key, missing)!r}" for key in keys)
            raise ConfigError(f"rank {rank} has another configuration than rank 0 ({listed}); give all the same one")


def _check_data_equal(fingerprint: str, comm: Communicator) -> None:
    """Check that all ranks read the same samples: one path may name different files on two nodes."""
    differing = find_differing_ranks(comm, fingerprint, "compare the data")
    if differing:
        raise ConfigError(
            f"data: rank {differing[0]} reads other samples than rank 0, under the same configuration; make the "
            f"copies of the data set on their machines alike (a custom function must return the same on every rank: "
            f"the run shards the samples itself, also those of a stream; {SEED_ADVICE})"
        )


def _opening_line(
    config: Config, comm: Communicator, components: Components, engine: Engine, loaded: LoadedCheckpoint | None
) -> str:
    parameters = sum(parameter.numel() for parameter in components.model.parameters())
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
