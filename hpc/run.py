"""Build a run's components from its configuration, and train it. ``structlearn.hpc.rank`` is the caller."""

import json
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.alrao import Alrao
from structlearn.hpc import data, exchange
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.cautions import cautions
from structlearn.hpc.config.changes import Change, told
from structlearn.hpc.config.data import DataConfig
from structlearn.hpc.config.folder import (
    CHECKPOINTS,
    RECORD,
    SAMPLES,
    check_goes_on,
    check_same,
    freeze,
    resumable,
    trained,
)
from structlearn.hpc.config.images import ImageFolders
from structlearn.hpc.config.read import flatten, run_id, to_values, to_yaml
from structlearn.hpc.config.root import Config
from structlearn.hpc.config.rung import RUNG, asked_rung
from structlearn.hpc.config.sources import sources
from structlearn.hpc.config.training import Gossip, workers
from structlearn.hpc.data import Batches, DataSet
from structlearn.hpc.data.labelled import labelled_fraction
from structlearn.hpc.data.typical import Chosen, for_scores
from structlearn.hpc.engine import Engine
from structlearn.hpc.errors import STOPPED, ConfigError
from structlearn.hpc.exchange import Agenda
from structlearn.hpc.exchange.peers import digest
from structlearn.hpc.exchange.sync import Sync
from structlearn.hpc.files.checkpoint import Checkpoints, Loaded
from structlearn.hpc.files.heartbeat import Heartbeat, forget_from
from structlearn.hpc.files.record import Record
from structlearn.hpc.files.recordfile import RecordFile
from structlearn.hpc.files.versions import versions
from structlearn.hpc.methods import alrao, assembly, cutting, device, inheritance, optimizer, pointers, weights
from structlearn.hpc.methods.criterion import criterion
from structlearn.hpc.methods.modes import describe_modes
from structlearn.hpc.methods.noise import NoiseWatch
from structlearn.hpc.methods.objective import Objective
from structlearn.hpc.methods.objective_setup import adapted, constant_scores, loss_notes
from structlearn.hpc.methods.probe import probe
from structlearn.hpc.methods.smoothness import SmoothnessWatch
from structlearn.hpc.methods.sparsity import Levels
from structlearn.hpc.methods.start import start
from structlearn.hpc.methods.trial import check_network, example_output
from structlearn.hpc.methods.watch import Watches
from structlearn.hpc.output import say, stream
from structlearn.hpc.parts import Parts, Stop
from structlearn.hpc.recovery.resume import restore, unfit
from structlearn.hpc.recovery.survive import Survival
from structlearn.hpc.reporting.closing import conclude
from structlearn.hpc.reporting.outcome import failure
from structlearn.hpc.reporting.progress import Shown, Silent, show
from structlearn.hpc.signals import StopRequest
from structlearn.methods.sparsity import ticket
from structlearn.regularizers.smoothing import IGNORED
from structlearn.seeding import seed_for

DONE: Final = 0


def run(config: Config, comm: Communicator, stop: StopRequest, *, progress: str = "auto", as_json: bool = False) -> int:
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
    engine, shown = _start(config, comm, stop, progress, as_json)
    survival = Survival(engine, _among)
    try:
        while (summary := survival.attempt(shown)) is None:
            shown.close()
            survival.shrink()
            shown = _shown(engine, progress, as_json)
    finally:
        shown.close()
        survival.close()
    comm = engine.parts.comm
    if comm.rank == 0:
        conclude(summary, config, progress=progress, as_json=as_json)
    return DONE if summary["state"] == "done" or summary["ended_by"] == RUNG else STOPPED


def _start(config: Config, comm: Communicator, stop: StopRequest, progress: str, as_json: bool) -> tuple[Engine, Shown]:
    """Build the engine and the display, ready for the first step."""
    _compare_configs(config, comm)
    if comm.rank == 0:
        if trained(Path(config.run_dir)):  # checked again under the lock: another process may have come first
            check_same(config)
            check_goes_on(config)
        freeze(config)
    comm.barrier("make the run folder")

    def tell(text: str) -> None:
        if comm.rank == 0:  # at once, for a copy of the data may take long; and even if progress is "none"
            say(f"structlearn: {text}", sys.stderr)

    parts = assemble(config, comm, stop, tell)
    engine = Engine(parts)
    loaded, changed = parts.checkpoints.load(partial(unfit, config)), list[Change]()
    if loaded is not None:
        changed = restore(engine, loaded)
        for text in loaded.passed_over:
            tell(text)
    else:
        engine.between()  # before a rank can be lost, and before the model's size is shown
    shown = _shown(engine, progress, as_json)
    if comm.rank == 0:
        shown.tell(_opening(config, comm, parts, engine, loaded))
        if changed:
            place = engine.state.place
            since = "the run ends here" if place.ended_by else f"from epoch {place.epoch + 1} on"
            shown.tell(f"{since}: {told(changed)}")
        steps = config.epochs * parts.feed.steps_per_epoch
        warnings = (*cautions(config, comm.size, steps), *parts.pruning.outlook(config.epochs))
        for text in () if engine.state.place.ended_by else warnings:
            shown.tell(text)
    return engine, shown


def _shown(engine: Engine, progress: str, as_json: bool) -> Shown:
    """Return the display for the rest of the run; ranks other than 0 show nothing."""
    parts = engine.parts
    if parts.comm.rank > 0:
        return Silent()
    epochs = parts.config.all_epochs
    return show(
        progress, epochs=epochs, steps=epochs * parts.feed.steps_per_epoch, first_step=engine.state.place.step,
        samples_per_step=parts.samples_per_step, out=stream(as_json),
    )  # fmt: skip


def assemble(config: Config, comm: Communicator, stop: Stop, tell: Callable[[str], None]) -> Parts:
    """Build the components of a run, ready for an engine. Collective.

    Args:
        config: the run; its folder must exist and hold the frozen configuration.
        comm: the ranks.
        stop: set when the run has been asked to stop.
        notify: called with messages for the user; it is enough to show those of rank 0.
    """
    device.prepare(config.compute, comm)
    here = device.choose(config.compute, comm)
    pointers.choose(config, comm, here)
    dataset, pretrained = _data_and_weights(config, comm, tell)
    fingerprint = dataset.fingerprint()
    dataset = data.scored(dataset, config.data, config.evaluation.samples, config.seed)
    for note in dataset.notes:
        tell(note)
    _compare_data(fingerprint, comm)
    channels_last = config.compute.channels_last
    training = workers(config.exchange, comm.size)
    place = comm.rank - (comm.size - training)  # below 0: a dedicated parameter server, which is rank 0
    feed = data.open_feed(
        dataset,
        config.data,
        here,
        seed=config.seed,
        rank=place if place >= 0 else None,
        world_size=training,
        channels_last=channels_last,
        sharing=device.sharing(here, comm),
        cores=device.cores(comm),
        keep=not config.trains_own_code,
    ).accumulated(config.accumulate)
    example = torch.zeros(2, *dataset.input_shape, dtype=getattr(torch, dataset.input_type))
    methods = assembly.chosen(config)
    probes: list[torch.Tensor | None] = []
    outputs: list[torch.Tensor | None] = []

    def begin(network: nn.Module) -> None:
        check_network(config, network, example, dataset.task, dataset.outputs)
        for line in describe_modes(network):
            tell(line)
        probes.append(probe(config.model, network, example) if comm.rank == 0 else None)
        outputs.append(None if config.loss is None else example_output(network, example))
        load(network)
        start(config, network, dataset, feed, comm)

    with assembly.telling(methods):
        load = weights.starting(config, comm, pretrained, dataset, tell)
        deviation = None if dataset.scaler is None else dataset.scaler.std
        answers = max(1, round(dataset.answers * labelled_fraction(dataset.train)))
        prepared = assembly.prepared(config, methods, dataset, example, dataset.task, answers, begin, deviation)
        model = prepared.model.to(here)
        device.check_deterministic(config.compute, model, here)
        if channels_last:
            model = model.to(memory_format=torch.channels_last)  # type: ignore[call-overload]
        torch.manual_seed(seed_for(config.seed, "forward", comm.rank))  # dropout differs from rank to rank
        stepper = prepared.begin(optimizer.build(config.optimizer, model, config.seed, comm.rank), feed.some)
    mixture = model if isinstance(model, Alrao) else None
    objective = Objective(
        dataset.task,
        here,
        getattr(torch, config.compute.precision),
        dataset.outputs,
        mixture,
        prepared.regularizers,
        None if deviation is None else deviation.to(here),
        criterion(config.loss, here, dataset.task),
    )
    objective = adapted(objective, config, dataset, feed, outputs[0], comm)
    for note in loss_notes(objective, config, dataset, comm.size):
        tell(note)
    about = dataset.about()
    about["constant"] = constant_scores(objective, config, dataset, about["constant"])
    pruning = cutting.build(prepared, feed.some)
    if config.sparsity is not None:
        samples = Chosen(feed, for_scores(dataset, config.data.batch_size, config.seed))
        pruning = Levels(config, prepared, samples, objective.loss)
    parts = Parts(
        config=config,
        device=here,
        training=prepared,
        model=model,
        optimizer=stepper,
        objective=objective,
        watch=alrao.watch(config.optimizer, model, stepper),
        pruning=pruning,
        fingerprint=fingerprint,
        data=about,
        probe=probes[0],
        sources=comm.gather(sources([config]), "hear which code rank 0 has")[0],
        stop=stop,
        rung=asked_rung(),
        **_parts_of(config, comm, feed, model, stepper, about, tell),
    )
    return _watched(parts, tell)


def _watched(parts: Parts, tell: Callable[[str], None]) -> Parts:
    """Return the components with the callbacks that the section ``record`` asks for, after that of the methods."""
    watches, wanted = [parts.watch], parts.config.record
    if wanted.noise_every is not None and isinstance(parts.exchange, Sync):
        watches.append(NoiseWatch(parts.config, parts.model, parts.objective, parts.exchange, tell))
    if (every := wanted.smoothness_every) is not None:
        watches.append(SmoothnessWatch(every, parts.model, parts.objective, parts.exchange, lambda: parts.lr))
    return replace(parts, watch=Watches(watches))


def _data_and_weights(
    config: Config, comm: Communicator, tell: Callable[[str], None]
) -> tuple[DataSet, weights.Pretrained | None]:
    """Return the run's data, and the trained weights that it starts from unless it resumes. Collective."""
    run_dir, staged = Path(config.run_dir), _staged(config.data, comm, tell)
    resumes = comm.gather(resumable(run_dir), "look for a checkpoint")[0]
    pretrained = None if resumes else weights.pretrained_of(config, tell)
    inherited = inheritance.load(run_dir) if resumes else inheritance.inherit(pretrained, staged)
    earlier_version = resumes and not (run_dir / SAMPLES).exists()  # those took a target of -100 for a class
    dataset = data.load(
        staged, config.seed, look=comm.rank == 0, begun=trained(run_dir), comm=comm, report=tell, inherited=inherited,
        known=[str(IGNORED)] if earlier_version else (),
    )  # fmt: skip
    if comm.rank == 0 and not resumes:
        inheritance.save(run_dir, dataset, inherited)
    return dataset, pretrained


def _staged(config: DataConfig, comm: Communicator, tell: Callable[[str], None]) -> DataConfig:
    """Return the section ``data``, pointing to a node-local copy of the data if one is configured. Collective."""
    if not isinstance(config, ImageFolders) or config.stage is None:
        return config
    from structlearn.hpc.images.stage import stage

    root = Path(config.root).expanduser()
    copies = comm.local_rank == 0
    return replace(config, root=str(stage(root, config.stage, copies=copies, gather=comm.gather, tell=tell)))


def _among(parts: Parts, comm: Communicator) -> Parts:
    """Rebuild the components for the surviving ranks, with the same model and samples. Collective over them."""
    if comm.rank == 0:
        forget_from(Path(parts.config.run_dir), comm.size)
    feed = parts.feed.among(comm.rank, comm.size)
    rebuilt = _parts_of(parts.config, comm, feed, parts.model, parts.optimizer, parts.data, lambda _: None)
    among = replace(parts, **rebuilt)
    among.exchange.structure = parts.pruning.version
    return among


def _parts_of(
    config: Config,
    comm: Communicator,
    feed: Batches,
    model: nn.Module,
    stepper: Optimizer,
    about: dict[str, Any],
    tell: Callable[[str], None],
) -> dict[str, Any]:
    """Build the components that depend on the set of ranks. Collective."""
    run_dir, identity = Path(config.run_dir), run_id(config)
    rewind = config.sparsity.rewind if isinstance(config.sparsity, ticket) else 0
    agenda = Agenda(feed.steps_per_epoch, config.checkpoint.every_steps, workers(config.exchange, comm.size), rewind)
    deadline_s = config.compute.deadline_s

    @cache
    def constant() -> dict[str, Any]:
        return {"run_id": identity, "config": to_yaml(config), "versions": json.dumps(versions(comm.vendor))}

    def attributes(record: Record, state: str, ended_by: str) -> dict[str, Any]:
        own_loss = config.loss is not None
        return {
            **constant(),
            "world_size": len(record["exchange"]),
            "state": state,
            "ended_by": ended_by,
            "failed": failure(about, record.answer(), ended_by, own_loss=own_loss) if state == "done" else "",
            "outputs": about["outputs"],
        }

    return {
        "comm": comm,
        "feed": feed,
        "exchange": exchange.build(config, comm, model, stepper, agenda),
        "checkpoints": Checkpoints(run_dir / CHECKPOINTS, comm, identity, config.checkpoint.keep, tell, deadline_s),
        "heartbeat": Heartbeat(run_dir, comm.rank, comm.size, {"run_id": identity, "epochs": config.all_epochs}),
        "record_file": RecordFile(run_dir / RECORD if comm.rank == 0 else None, attributes, deadline_s),
    }


def _compare_configs(config: Config, comm: Communicator) -> None:
    """Check that all ranks have the same configuration. Otherwise they would corrupt each other's work, or hang."""
    mine = {key: value for key, value in flatten(to_values(config)).items() if key not in {"run_dir", "data.root"}}
    if isinstance(config.exchange, Gossip) and comm.size > 1:
        mine["checksum of exchange.matrix"] = digest(config.exchange, comm.size)
    everyone = comm.gather(mine, "compare configurations")
    for rank, theirs in enumerate(everyone):
        first, missing = everyone[0], "(not set)"
        if keys := sorted(key for key in first.keys() | theirs.keys() if first.get(key) != theirs.get(key)):
            listed = ", ".join(f"{key} {theirs.get(key, missing)!r}, not {first.get(key, missing)!r}" for key in keys)
            raise ConfigError(f"rank {rank} has another configuration than rank 0 ({listed}); give all the same one")


def _compare_data(fingerprint: str, comm: Communicator) -> None:
    """Check that all ranks read the same samples: one path may name different files on two nodes."""
    everyone = comm.gather(fingerprint, "compare the data")
    for rank, theirs in enumerate(everyone):
        if theirs != everyone[0]:
            raise ConfigError(
                f"data: rank {rank} reads other samples than rank 0, under the same configuration; make the copies of "
                f"the data set on their machines alike (a function of your own must return the same on every rank)"
            )


def _opening(config: Config, comm: Communicator, parts: Parts, engine: Engine, loaded: Loaded | None) -> str:
    parameters = sum(parameter.numel() for parameter in parts.model.parameters())
    pointed = " (device pointers)" if comm.device_pointers else ""
    method = "".join(f", {each.name}" for each in (config.pruning, config.sparsity) if each and each.name != "none")
    place = ""
    if loaded is not None:
        before = f"was done ({engine.state.place.ended_by})" if engine.state.place.ended_by else "resumed"
        place = f"; {before} at epoch {engine.state.place.epoch}, step {engine.state.place.step}"
        if loaded.world_size != comm.size:
            place += f", from a checkpoint of {loaded.world_size} rank(s)"
    return (
        f"{config.run_dir}: {config.model.name} ({parameters:,} parameters) on {config.data.name}, "
        f"{comm.size} rank(s) on {parts.device.type}{pointed}, {config.exchange.name}, {config.optimizer.name}{method}"
        f"{place}"
    )
