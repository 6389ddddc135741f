"""Try out, before the first step, all that a run will ask of a custom optimizer.

The trial knows no classes: an optimizer passes if it does the right thing. A remedy that it names is one that it has
tried, or one that removes the need. It leaves torch's compile cache, the global generators and the optimizer's shared
variables as they were. It hides no warning, since one that is given only once would be lost.

It sees state in globals, class attributes or closures only by its effect on the trial's steps. The same holds for an
entry that the constructor makes in a dict and a step deletes, which is back after a resume. It does not undo changes
within other shared objects, such as a global tensor or generator, nor what the optimizer prints or writes.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, get_args

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import AutoExchange, CustomExchangeSection, Gossip, Sync
from structlearn.hpc.config.sections.optimizer import CustomOptimizer
from structlearn.hpc.config.sections.pruning import NoPruning
from structlearn.hpc.config.user_code import load_user_function
from structlearn.hpc.data.reading.rng import seeded_beside_readers
from structlearn.hpc.exchange.messages.exchanged_tensors import init_optimizer_state, zero_optimizer_state
from structlearn.hpc.methods.optim.custom_part import Findings, Saving
from structlearn.hpc.methods.optim.object_graph import describe_label
from structlearn.hpc.methods.optim.pruning_trial import find_weight_copies, try_cut
from structlearn.hpc.methods.optim.python_draws import may_draw_from_python
from structlearn.hpc.methods.optim.shared_state import SharedVariables, digest_reachable_data
from structlearn.hpc.methods.optim.stand_ins import Candidate, StepsInBackwardError, Trial, weight_gap
from structlearn.hpc.methods.optim.trait_checks import has_rate, has_schedule
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.sparsity import ticket
from structlearn.methods.unit_pruning import UnitRemoval
from structlearn.pruning.rescale_after_cut import scaled_layers
from structlearn.sparse.sparsifier import reset_optimizer_state
from structlearn.torch_utils.restore_state import model_device, preserve_rng_state

_STEPS: Final = 2
_STEPS_AFTER_LOADING: Final = 11
_MAX_GAP: Final = 0.1
"""The share of their way by which weights may differ in other memory, whose strides can change the rounding."""
_MAX_ROUNDING: Final = 1e-4
"""The share of their way by which two equal trials may differ without a search for state that they share."""
_VARIATION_FACTOR: Final = 4
"""Two trials are alike if their gap is at most this many times that between repetitions of one."""
_REPETITIONS: Final = 5
"""How often trials that differ are compared. Rounding that varies may still repeat by chance."""
_OTHER: Final = "take another optimizer"


def try_optimizer(
    config: Config,
    candidate: Candidate,
    ranks: int,
    forward: Callable[[nn.Module], Tensor],
    warn: Callable[[str], None],
) -> Findings:
    """Check that a custom optimizer steps, resumes as exactly as it repeats, and suits the run's pruning and exchange.

    Args:
        config: the run.
        candidate: the optimizer.
        ranks: the number of ranks.
        forward: returns a loss of a copy of the model.
        warn: called with what the trial cannot rule out.

    Raises:
        ConfigError: it does not.
    """
    subject = f"{candidate.part.key}.name: {candidate.part.section.name}"
    candidate = candidate.having(draws=True)  # until the steps have shown that it does not
    section, model = candidate.part.section, candidate.model
    factory = load_user_function(candidate.part.key, section) if isinstance(section, CustomOptimizer) else None
    shared = SharedVariables(factory)
    with (
        torch.compiler.set_stance("force_eager"),  # the stand-ins' shapes would count against the recompile limit
        preserve_rng_state(model),
        seeded_beside_readers(0, model_device(model), config.compute.deadline_s),
    ):
        candidate = _try_steps(subject, _choose_weights(candidate), forward)
        shared.note_setup()
        candidate = _try_shared_memory(subject, config, candidate, ranks)
        candidate = _try_resuming(subject, candidate, warn)
        _check_group_options(candidate)
        if has_schedule(config):
            _try_schedule(subject, candidate, warn)
        candidate = _try_changes_of_weights(subject, config, candidate, ranks, warn)
        for key, restart, remedy in _restarts(config):
            with _refusing(f"{subject} cannot be restarted as {key} needs", f"{_OTHER}, or {remedy}"):
                candidate = _try_restart(candidate, restart)
        shared.restore(lambda: candidate.begin().run(_STEPS))
    return candidate.findings


def _choose_weights(candidate: Candidate) -> Candidate:
    """Return the candidate on stand-ins, or on copies of the model if it takes that."""
    with suppress(ConfigError):  # on the copy it fails again, with the user's shapes
        if not candidate.begin().part.modules:
            return candidate
    candidate = replace(candidate, copies_model=True)
    candidate.begin()
    return candidate


def _check_alike(run_pair: Callable[[], tuple[Trial, Trial]], problem: str) -> tuple[Trial, float]:
    """Raise ValueError unless two trials end with the same weights, as far as the first one repeats its own.

    Returns:
        The first trial, and the largest gap between its repetitions; zero if the two were equal at once.
    """
    earlier, variation = None, 0.0
    for _ in range(_REPETITIONS):
        usual, changed = run_pair()
        weights = usual.all_weights()
        if earlier is not None:
            variation = max(variation, weight_gap(weights, earlier))
        if weight_gap(weights, changed.all_weights()) <= _VARIATION_FACTOR * variation < math.inf:
            return usual, variation
        earlier = weights
        del usual, changed  # they may be copies of the model
    raise ValueError(problem)


@contextmanager
def _refusing(problem: str, remedy: str) -> Iterator[None]:
    """Turn any error in the block, which runs the user's code, into a ConfigError."""
    try:
        yield
    except Exception as error:
        raise ConfigError(f"{problem} ({_reason(error)}); {remedy}") from error


def _reason(error: Exception) -> str:
    return str(error) if str(error) and not isinstance(error, KeyError) else repr(error)


# --- steps -------------------------------------------------------------------------------------------------


def _try_steps(subject: str, candidate: Candidate, forward: Callable[[nn.Module], Tensor]) -> Candidate:
    """Return the candidate with what its steps need."""
    section = candidate.part.section
    create_graph = section.create_graph if isinstance(section, CustomOptimizer) else False
    candidate = candidate.having(needs_graph=bool(create_graph))
    ways = [candidate]
    if create_graph is None:
        ways.append(candidate.having(needs_graph=True))
    if candidate.copies_model:
        ways += [replace(way, forward=forward) for way in ways]
    ways += [way.having(needs_tensor_rates=True) for way in ways]
    ways.append(candidate.having(needs_sparse_gradients=True))
    errors = []
    for way in ways:
        try:
            way.begin().run(_STEPS).evaluated_weights()
        except Exception as error:  # noqa: BLE001  the user's code
            errors.append(error)
        else:
            return _try_dense_gradients(way) if way.sparse_parameters() else way
    if isinstance(errors[0], StepsInBackwardError):
        raise ConfigError(
            f"{subject} updates the weights during the backward pass, before a run has accumulated, exchanged and "
            f"clipped the gradients; take an optimizer with the same rule in its step(), such as sgd"
        ) from errors[0]
    raise ConfigError(f"{subject} fails in a trial step ({_reason(errors[0])}); {_remedy(candidate)}") from errors[0]


def _try_dense_gradients(candidate: Candidate) -> Candidate:
    """Return the candidate with what it needs after an all-reduce or a penalty has made sparse gradients dense."""
    for way in (candidate, candidate.having(needs_sparse_gradients=True)):
        with suppress(Exception):
            replace(way.begin(), sparse=set()).run(_STEPS)
            return way
    return candidate


def _remedy(candidate: Candidate) -> str:
    """Return the keys with which an optimizer does step, if there are any."""
    part, section = candidate.part, candidate.part.section
    if isinstance(section, CustomOptimizer):
        start = "set" if part.key == "optimizer" else "make it the optimizer of all weights, and set"
        for closure, graph in ((section.closure, True), (True, False), (True, True)):
            changed = replace(part, section=replace(section, closure=closure))
            with suppress(Exception):
                replace(candidate, part=changed).having(needs_graph=graph).begin().run(_STEPS)
                keys = ["optimizer.closure: true"] if closure != section.closure else []
                keys += ["optimizer.create_graph: true"] if graph else []
                return f"{start} {' and '.join(keys)}, with which it steps"
    return f"check its options, give it only the parameters that it is made for by optimizer.groups, or {_OTHER}"


def _try_shared_memory(subject: str, config: Config, candidate: Candidate, ranks: int) -> Candidate:
    """Return the candidate with what it needs if its state shares memory with the gradients or the weights."""
    with _refusing(f"{subject} fails in a trial step", f"check its options, or {_OTHER}"):
        plain = candidate.having(restores_memory=False).begin()
        memories = {parameter: parameter.data for parameter in plain.optimizer.parameters}
        plain.run(_STEPS)
        trial = candidate.begin()
        moved = trial.distance_to(plain)
        gap = trial.run(_STEPS).distance_to(plain)
    has_other_memory = any(parameter.data_ptr() != memory.data_ptr() for parameter, memory in memories.items())
    if has_other_memory and gap > _MAX_GAP * moved:
        if ranks == 1 and isinstance(config.pruning, NoPruning) and not (config.sparsity or config.ema or config.swa):
            return candidate.having(restores_memory=False)
        raise ConfigError(
            f"{subject} moves the weights into a tensor of its own and updates that, but several ranks, pruning and "
            f"averages need them in their memory; write the new weights with p.copy_(...) in each step, or {_OTHER}"
        )
    # No trial can rule out that a later step keeps a gradient. Exchanges of weights leave the gradients alone.
    exchanges_gradients = ranks > 1 and isinstance(config.exchange, Sync | AutoExchange | CustomExchangeSection)
    is_custom = isinstance(candidate.part.section, CustomOptimizer)
    return candidate.having(copies_gradients=exchanges_gradients and is_custom)


def _try_schedule(subject: str, candidate: Candidate, warn: Callable[[str], None]) -> None:
    """Warn if the optimizer moves the weights alike whether or not its rates are changed between steps."""
    with _refusing(f"{subject} fails when its lr changes", f"leave schedule out, or {_OTHER}"):
        constant, halved = candidate.begin().run(_STEPS), candidate.begin().run(_STEPS)
        if not all(map(has_rate, halved.optimizer.param_groups)):  # `trait_problems` refuses it
            return
        for group in halved.optimizer.param_groups:
            group["lr"] = group["lr"] / 2
        for _ in range(_STEPS_AFTER_LOADING):
            if weight_gap(halved.run(1).all_weights(), constant.run(1).all_weights()) > candidate.rounding:
                return
        has_moved = constant.distance_to(candidate.begin()) > 0
    if has_moved:
        warn(
            f"{subject} takes the same {_STEPS_AFTER_LOADING} trial steps after the lr in its param_groups is halved, "
            f"so the schedule may change only the rate in the record; leave schedule out, or let each step read that lr"
        )


class _WatchedGroup(dict[str, Any]):
    """A parameter group that notes which of its keys are read."""

    def __init__(self, group: dict[str, Any], read: set[str]) -> None:
        super().__init__(group)
        self._read = read

    def __getitem__(self, key: str) -> Any:
        self._read.add(key)
        return super().__getitem__(key)

    def __contains__(self, key: object) -> bool:
        self._read.add(str(key))
        return super().__contains__(key)

    def get(self, key: str, default: Any = None) -> Any:
        self._read.add(key)
        return super().get(key, default)


def _check_group_options(candidate: Candidate) -> None:
    """Raise ConfigError if a group has an option that is not among the optimizer's defaults, and that it ignores."""
    part, read = candidate.part, set[str]()
    if not any(group.options for group in part.groups):
        return
    trial = candidate.begin(watch=lambda group: _WatchedGroup(group, read)).run(_STEPS_AFTER_LOADING)
    known = [*trial.optimizer.defaults, *sorted(read - {"params", *trial.optimizer.defaults})]
    for group in part.groups:
        for option in sorted(group.options.keys() - set(known)):
            if not _has_effect(candidate, option, trial):  # it may read copies of its groups
                raise ConfigError(
                    f"{group.key}.{option}: {part.section.name} has no such option for a group; allowed: match, ndim, "
                    f"name, decay, {', '.join(known)}"
                )


def _has_effect(candidate: Candidate, option: str, with_option: Trial) -> bool:
    try:
        without = candidate.begin(watch=lambda group: {key: value for key, value in group.items() if key != option})
        without.run(with_option.optimizer.steps)
        return weight_gap(without.all_weights(), with_option.all_weights()) > candidate.rounding
    except Exception:  # noqa: BLE001  it needs the option
        return True


# --- checkpoints -------------------------------------------------------------------------------------------


def _try_resuming(subject: str, candidate: Candidate, warn: Callable[[str], None]) -> Candidate:
    """Return the candidate with a way of saving it after which it takes the same steps."""
    errors = []
    savings: tuple[Saving, ...] = get_args(Saving)
    lost: list[str] = []
    for saving in savings:
        way = candidate.having(saving=saving)
        try:
            whole, variation = _check_alike(partial(_run_and_resume, way, lost), "it takes other steps after loading")
        except Exception as error:  # noqa: BLE001  the user's code
            errors.append(error)
            continue
        if variation:
            way = _judge_variation(subject, way, variation, lost, warn)
        if lost or saving == "state_dict":
            what = ", ".join(dict.fromkeys(lost)) or "its attributes"
            warn(
                f"{subject}: a checkpoint cannot restore {what}. The next {_STEPS_AFTER_LOADING} steps do not depend "
                f"on that; if later ones do, a resumed run differs, so keep it as tensors and plain values"
            )
        may_draw = may_draw_from_python(whole.part.optimizer)
        return way.having(draws=whole.optimizer.generators.has_drawn, may_draw=may_draw)
    raise _resume_error(subject, lost, _reason(errors[0])) from errors[0]


def _run_and_resume(candidate: Candidate, lost: list[str]) -> tuple[Trial, Trial]:
    """Return an uninterrupted trial and one from its checkpoint. The first that loses something fills `lost`."""
    whole, resumed = candidate.begin().run(_STEPS), candidate.begin()
    resumed.load_checkpoint_of(whole)
    if not lost:
        lost += resumed.part.lost
    return whole.run(_STEPS_AFTER_LOADING), resumed.run(_STEPS_AFTER_LOADING)


def _judge_variation(
    subject: str, candidate: Candidate, variation: float, lost: list[str], warn: Callable[[str], None]
) -> Candidate:
    """Return the candidate with its rounding, or raise ConfigError if state makes its trials differ from each other.

    The size alone cannot tell: an eigendecomposition may amplify rounding until it is as large as the step.
    """
    idle = candidate.begin()
    before = digest_reachable_data(idle.part.optimizer)
    moved = candidate.begin().run(_STEPS + _STEPS_AFTER_LOADING).distance_to(idle)
    share = variation / moved if moved else math.inf
    changes_shared = digest_reachable_data(idle.part.optimizer) != before
    if share <= _MAX_ROUNDING:
        candidate = replace(candidate, rounding=_VARIATION_FACTOR * variation)
    elif lost or changes_shared:
        raise _resume_error(subject, lost, "each instance takes other steps, and changes values that all share")
    if changes_shared:  # a slow schedule by a global counter looks like rounding, and so does rounding beside a counter
        warn(
            f"{subject} changes globals or class attributes in its steps, and a checkpoint holds none of them. If its "
            f"steps depend on these, a resumed run goes wrong, so keep them in self.state or in its attributes"
        )
    warn(
        f"{subject} does not repeat its steps: equal trials differ by {share:.1g} of the way that the weights move, as "
        f"rounding may on a GPU. A resume was checked only that closely, and will not be bit for bit"
    )
    return candidate


def _resume_error(subject: str, lost: list[str], reason: str) -> ConfigError:
    cause = f"a checkpoint cannot hold {lost[0]}" if lost else reason
    return ConfigError(
        f"{subject} cannot be resumed from a checkpoint ({cause}); keep all its state in self.state or in its "
        f"attributes, as tensors and plain values, and not in globals, closures or iterators; or {_OTHER}"
    )


# --- pruning and exchanges ---------------------------------------------------------------------------------


def _try_changes_of_weights(
    subject: str, config: Config, candidate: Candidate, ranks: int, warn: Callable[[str], None]
) -> Candidate:
    """Return the candidate with what it needs to follow the run's cuts, masks and mixing of weights."""
    cuts = isinstance(config.pruning, UnitRemoval) or (config.sparsity is not None and config.sparsity.remove_units)
    mixes = ranks > 1 and not isinstance(config.exchange, Sync)
    follows_shifts = True
    if isinstance(candidate.part.section, CustomOptimizer) and (cuts or mixes or config.sparsity):
        _check_not_packed(subject, candidate)
        with _refusing(f"{subject} fails in a trial step", f"check its options, or {_OTHER}"):
            candidate, follows_shifts = find_weight_copies(candidate)
    undoes = "it undoes a change of the weights between steps, from state that is not a plain copy of each parameter"
    if cuts:
        without = "set sparsity.remove_units: false" if config.sparsity else "leave pruning out"
        scaled = bool(scaled_layers(candidate.model))
        own = "" if scaled else "prune that state in a method restructure(cut) of a subclass, "
        with _refusing(f"{subject} cannot follow the removal of units", f"{own}{_OTHER}, or {without}"):
            candidate = try_cut(candidate, scaled=scaled)
        if not follows_shifts and isinstance(config.pruning, UnitRemoval):
            raise ConfigError(
                f"{subject} cannot follow the removal of units ({undoes}, and a cut shifts the remaining weights); "
                f"keep such copies in self.state[p], {_OTHER}, or {without}"
            )
    if mixes and not follows_shifts:
        warn(f"{subject}: {undoes}, so an exchange of weights has less effect; take exchange.name: sync")
    return candidate


def _check_not_packed(subject: str, candidate: Candidate) -> None:
    graph = candidate.begin().run(_STEPS).part.graph()
    for label, _, value in graph.tensors():
        if graph.is_packed(type(value)):
            raise ConfigError(
                f"{subject} keeps {describe_label(label)} in the class {type(value).__name__}, which a run cannot "
                f"prune, mask or average; leave out pruning and sparsity and take exchange.name: sync, or {_OTHER}"
            )


def _restarts(config: Config) -> Iterator[tuple[str, Callable[[Optimizer], None], str]]:
    """Yield each way in which the run resets optimizer state: the key that asks for it, the function, and a remedy."""
    momentum, keep = getattr(config.exchange, "momentum", "keep"), "set exchange.momentum: keep"
    if momentum == "reset":
        yield "exchange.momentum: reset", zero_optimizer_state, keep
    if momentum == "mix" and isinstance(config.exchange, Gossip):
        yield "exchange.momentum: mix", init_optimizer_state, keep
    if isinstance(config.sparsity, ticket):
        yield "sparsity.name: ticket", reset_optimizer_state, "another sparsity"


def _try_restart(candidate: Candidate, restart: Callable[[Optimizer], None]) -> Candidate:
    """Return the candidate with what it needs to take a new one's steps after a restart, or raise ValueError."""
    problem = "it then takes other steps than a new one"
    try:
        _check_alike(partial(_run_new_and_restarted, candidate, restart), problem)
    except Exception:
        if restart is not reset_optimizer_state:  # only that one reaches more than the tensors of `state`
            raise
        candidate = candidate.having(resets_groups=True)
        _check_alike(partial(_run_new_and_restarted, candidate, restart), problem)
    return candidate


def _run_new_and_restarted(candidate: Candidate, restart: Callable[[Optimizer], None]) -> tuple[Trial, Trial]:
    trial = candidate.begin().run(0 if restart is init_optimizer_state else _STEPS)
    restart(trial.optimizer)
    new = candidate.begin(lambda weights: weights.load_state_dict(trial.weights.state_dict()))
    new.optimizer.steps = trial.optimizer.steps  # for the same random numbers
    return new.run(_STEPS), trial.run(_STEPS)
