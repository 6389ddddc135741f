"""Resume a run: from a checkpoint written by any number of ranks, or on the surviving ranks after a loss."""

import time
from pathlib import Path

from structlearn.hpc import exchange
from structlearn.hpc.comm.alone import Alone
from structlearn.hpc.config.changes import Change, changes, objection
from structlearn.hpc.config.folder import INHERITED, earlier
from structlearn.hpc.config.root import Config
from structlearn.hpc.data.dataset import same_samples
from structlearn.hpc.engine import Engine
from structlearn.hpc.errors import ConfigError
from structlearn.hpc.exchange import Agenda, Exchange
from structlearn.hpc.files.checkpoint import Loaded
from structlearn.hpc.methods.average import average_of, packed
from structlearn.hpc.methods.probe import differs
from structlearn.hpc.methods.schedule import Schedule
from structlearn.hpc.methods.state import load_optimizer, set_random_state
from structlearn.hpc.parts import Parts
from structlearn.hpc.recovery.consensus import take_average, take_consensus
from structlearn.hpc.recovery.shrink import Shrunk
from structlearn.hpc.runstate import Place, RunState


def restore(engine: Engine, loaded: Loaded) -> list[Change]:
    """Restore a checkpoint, and return the configuration changes since it was written.

    A finished run continues if the changes give it more to train.

    Raises:
        ConfigError: the samples or the model's code have changed, or the run cannot resume with the changes.
    """
    state, parts, shared = engine.state, engine.parts, loaded.shared
    _check_samples(parts, loaded)
    if differs(shared.get("probe"), parts.probe):
        learnt = (
            f" (model.weights: {parts.config.run_dir} gives it these weights)" if shared["place"]["ended_by"] else ""
        )
        raise ConfigError(
            f"model.name: {parts.config.model.name} computes something else than when this run was trained, with the "
            f"same weights: its code has changed. Restore it, or start in a new run_dir{learnt}"
        )
    before, place = written_with(parts.config, loaded), Place(**shared["place"])
    changed = changes(before, parts.config)
    if changed and (why := objection(place.ended_by, place.epoch, before, parts.config)):
        raise ConfigError(why)
    wrote = _exchange_of(before, parts)
    state.go_back(shared)
    parts.pruning.restore(shared["pruning"], parts.exchange, parts.optimizer)
    if changed and place.ended_by:
        _reopen(state, parts)
    if loaded.own is not None and wrote is parts.exchange:
        _take_back(state, parts, loaded)
    elif state.place.ended_by:
        state.done_by_others = True
    else:
        _take_over(state, parts, loaded, wrote)
    if not state.place.ended_by:
        known = shared.get("sources", {})
        edited = [module for module, checksum in parts.sources.items() if known.get(module, checksum) != checksum]
        changed += [Change(f"code of {module}", "", "changed") for module in edited]
    if state.place.epoch >= parts.config.all_epochs and not state.place.ended_by:
        _end(state)
    for change in changed:
        state.record.changes.append(state.place.epoch + 1, state.place.step, *change)
    return changed


def _check_samples(parts: Parts, loaded: Loaded) -> None:
    """Raise ConfigError unless the run has the data that its checkpoint was trained on."""
    shared = loaded.shared
    if shared.get("data", {}).get("split", {}).get("inherited") and not parts.data["split"]["inherited"]:
        raise ConfigError(
            f"run_dir: {Path(parts.config.run_dir, INHERITED)} is missing, which holds the split and the input scaling "
            f"of model.weights; restore it, or start in a new run_dir"
        )
    if not same_samples(shared["samples"], parts.fingerprint):
        raise ConfigError(
            f"data: the samples are not those that this run was trained on until step {loaded.step} (their "
            f"checksum differs); restore them, or start in a new run_dir"
        )


def written_with(config: Config, loaded: Loaded) -> Config:
    """Return the configuration that a run had when it wrote a checkpoint.

    Args:
        config: the current configuration.
        loaded: the checkpoint.
    """
    return earlier(Path(config.run_dir), loaded.run_id) or config


def unfit(config: Config, loaded: Loaded) -> str:
    """Return why a checkpoint must be skipped: it has diverged, and the run is to continue. Otherwise return ""."""
    place = loaded.shared["place"]
    before = written_with(config, loaded)
    goes_on = changes(before, config) and not objection(place["ended_by"], place["epoch"], before, config)
    return "the training loss was not finite any more" if place["ended_by"] == "diverged" and goes_on else ""


def _exchange_of(before: Config, parts: Parts) -> Exchange:
    """Return the strategy that can read a checkpoint: the run's own, unless the section ``exchange`` has changed.

    It is built for the full-size model, before that is pruned as in the checkpoint.
    """
    if before.exchange == parts.config.exchange:
        return parts.exchange
    return exchange.build(before, Alone(), parts.model, parts.optimizer, Agenda(1, None, 1))


def _reopen(state: RunState, parts: Parts) -> None:
    """Allow a finished run to continue."""
    state.place.ended_by = ""
    state.record["ranks"].clear()
    parts.pruning.reopen()


def _end(state: RunState) -> None:
    """End a run whose ``epochs`` were lowered to those already trained, with the best model so far."""
    made = state.place.epoch
    if not state.record.answer_epoch:
        raise ConfigError(
            f"epochs: {made} are done, but the run has gone on since, and none of their networks was kept (see the key "
            f"answer); give {made + 1} or more"
        )
    state.place.ended_by, state.saved = "epochs", (-1, -1)


def _take_back(state: RunState, parts: Parts, loaded: Loaded) -> None:
    """Restore the state that this rank had when it wrote the checkpoint."""
    own = loaded.own
    assert own is not None
    network = (loaded.shared if parts.exchange.replicated else own)["network"]
    parts.model.load_state_dict({**network["parameters"], **own["buffers"]})
    load_optimizer(parts.optimizer, network["optimizer"])
    parts.exchange.load_state_dict(own["exchange"])
    state.taken = own["taken"]
    average = average_of(parts.training)
    for each, kept in zip(parts.training.acting, own.get("acting", []), strict=False):  # absent where none has state
        if each is not average:
            each.load_state_dict(kept)
    if average is not None:
        average.load_state_dict(packed(loaded.shared, own))
    set_random_state(own["random"], parts.device)
    if (before := loaded.shared["epoch_steps"]) != state.steps * parts.exchange.workers:  # batches of another size
        share_out(state, parts, sum(parts.comm.gather(state.taken, "count steps")), before)
        return
    state.losses.load_state_dict(own["losses"])
    if written_with(parts.config, loaded).data.batch_size == parts.config.data.batch_size:  # else: see `accumulate`
        state.carried.load_state_dict(own.get("carried", []), parts.device)
    state.saved = (state.place.step, state.place.epoch)


def _take_over(state: RunState, parts: Parts, loaded: Loaded, wrote: Exchange) -> None:
    """Resume from the consensus model of a checkpoint with a different number of ranks or a different strategy.

    The steps are redistributed over the ranks. All other per-rank state is reset: the exchange state, the random
    generators, and the losses of the current epoch.

    Args:
        state: the run's state.
        components: the run's components.
        loaded: the checkpoint.
        saved_exchange: the strategy that wrote the checkpoint, which defines its consensus.
    """
    average = average_of(parts.training)
    if average is not None:
        take_average(loaded, average, parts.model, wrote)
    steps = take_consensus(loaded, parts.model, parts.optimizer, wrote)
    if average is not None and not average.steps:  # the run was stopped before its first step
        average.restart(0)
    share_out(state, parts, steps, loaded.shared["epoch_steps"])
    if loaded.world_size != parts.comm.size:
        _note_ranks(state, parts, loaded.world_size)


def _note_ranks(state: RunState, parts: Parts, before: int) -> None:
    """Record a change in the number of ranks."""
    state.record["resized"].append(step=state.place.step, ranks_before=before, ranks=parts.comm.size)


def go_on(engine: Engine, parts: Parts, shrunk: Shrunk, began: float) -> None:
    """Continue on the surviving ranks, from this rank's own state. Needs no communication: all have agreed.

    If a rank is lost at the end of an epoch that only some ranks have recorded, all ranks roll back into that epoch.

    Args:
        engine: this rank's engine.
        components: the same model and samples, rebuilt for fewer ranks.
        agreement: what the surviving ranks have agreed on.
        began: when the loss was noticed (time.monotonic).
    """
    state, before = engine.state, engine.parts
    consensus_errors = dict(shrunk.consensus_errors)
    if state.kept is not None and state.kept[0]["place"]["epoch"] == shrunk.epoch:
        shared, own, unrecorded = state.kept
        state.go_back(shared)
        parts.pruning.load_state_dict(shared["pruning"])
        state.losses.load_state_dict(own["losses"])
        consensus_errors = dict(unrecorded) | consensus_errors
    state.kept = None  # if another rank is lost in this epoch, later steps are kept
    assert state.place.epoch == shrunk.epoch
    epoch_steps, schedule = state.steps * before.exchange.workers, state.schedule.state_dict()
    state.steps = parts.feed.steps_per_epoch
    state.schedule = Schedule(parts.config.schedule, parts.config.epochs, state.steps)
    state.schedule.load_state_dict(schedule)
    parts.exchange.load_state_dict(shrunk.exchange)
    if shrunk.cut:
        parts.pruning.follow(shrunk.cut, parts.exchange, parts.optimizer)
    parts.exchange.consensus_errors += sorted(consensus_errors.items())
    share_out(state, parts, shrunk.steps, epoch_steps)
    _note_ranks(state, parts, before.comm.size)
    now = time.monotonic()
    for rank in shrunk.lost:
        state.record["lost"].append(
            step=state.place.step,
            rank=rank,
            survivors=parts.comm.size,
            mass=shrunk.mass / len(shrunk.lost),
            seconds=now - began,
        )
    state.saved = (-1, -1)
    engine.adopt(parts)


def share_out(state: RunState, parts: Parts, steps: int, before: int) -> None:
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
        before: total steps of the earlier ranks in one epoch.
    """
    state.carried.reset()  # the ranks now read other positions of the text
    place, workers = state.place, parts.exchange.workers
    whole = state.steps * workers
    total = place.epoch * whole + max(0, steps - place.epoch * before) * whole // before
    state.taken = parts.exchange.share_out(total)
    place.step = total // workers
