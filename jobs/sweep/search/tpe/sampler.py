"""Suggest settings with Optuna's tree-structured Parzen estimator, TPE (Bergstra 2011).

Nothing of Optuna is stored. Each suggestion comes from a new in-memory study, which is told the settings so far and
their results. So it is a pure function of the space, the seed and that history.

The sampler chooses flat parameters, each named by its path in the nested space. The path includes the option of each
choice above it, so the rates of two optimizers in a choice are two parameters, and a setting has only one of them.
"""

import contextlib
import hashlib
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.random_search import iter_draws, parse_distribution, round_draw
from structlearn.jobs.sweep.search.results import Result

if TYPE_CHECKING:
    import optuna

STARTUP_SETTINGS: Final = 10
"""Settings are those of random search until this many have a score. It is Optuna's default."""
MAX_SUGGESTIONS: Final = 10
"""Number of rejected suggestions after which the next setting is a random one."""


class Parameter(NamedTuple):
    """A distribution in a search space. The value of a choice is the index of its option."""

    name: str
    kind: str
    low: float
    high: float


def build_setting(space: Mapping[str, Any], choose: Callable[[Parameter], float]) -> dict[str, Any]:
    """Return the setting whose parameters have the values that `choose` returns, rounded as in random search."""
    return _build_section(space, "", choose)


def _build_section(section: Mapping[Any, Any], path: str, choose: Callable[[Parameter], float]) -> dict[str, Any]:
    # Parameters are chosen in sorted order, so that the order of keys in the file does not matter.
    keys = sorted(section, key=lambda key: _child_path(path, key))
    values = {key: _build_value(section[key], _child_path(path, key), choose) for key in keys}
    return {key: values[key] for key in section}


def _build_value(template: Any, path: str, choose: Callable[[Parameter], float]) -> Any:
    match parse_distribution(template):
        case ("choice", options):
            index = int(choose(Parameter(path, "choice", 0, len(options) - 1)))
            return _build_value(options[index], _child_path(path, index), choose)
        case (kind, (low, high)):
            return round_draw(kind, low, high, choose(Parameter(path, kind, low, high)))
    if isinstance(template, Mapping):
        return _build_section(template, path, choose)
    if isinstance(template, list):
        return [_build_value(each, _child_path(path, index), choose) for index, each in enumerate(template)]
    return template


def find_parameters(space: Mapping[str, Any], setting: Mapping[str, Any]) -> dict[Parameter, float] | None:
    """Return the values of the parameters that give a setting; None if the space does not contain it."""
    return _match_section(space, setting, "")


def _match_section(section: Mapping[Any, Any], value: Any, path: str) -> dict[Parameter, float] | None:
    if not isinstance(value, Mapping) or value.keys() != section.keys():
        return None
    found: dict[Parameter, float] = {}
    for key, template in section.items():
        if (inner := _match_value(template, value[key], _child_path(path, key))) is None:
            return None
        found |= inner
    return found


def _match_value(template: Any, value: Any, path: str) -> dict[Parameter, float] | None:
    match parse_distribution(template):
        case ("choice", options):
            return _match_choice(options, value, path)
        case (kind, (low, high)):
            fits = type(value) in ({int} if kind.endswith("integer") else {int, float}) and low <= value <= high
            return {Parameter(path, kind, low, high): value} if fits else None
    if isinstance(template, Mapping):
        return _match_section(template, value, path)
    if isinstance(template, list) and isinstance(value, list):
        return _match_section(dict(enumerate(template)), dict(enumerate(value)), path)
    return {} if repr(template) == repr(value) else None  # 1 is not true, and NaN is itself


def _match_choice(options: list[Any], value: Any, path: str) -> dict[Parameter, float] | None:
    for index, option in enumerate(options):
        if (inner := _match_value(option, value, _child_path(path, index))) is not None:
            return {Parameter(path, "choice", 0, len(options) - 1): index} | inner
    return None


def _child_path(path: str, key: Any) -> str:
    return f"{path}/{key}"


History = Sequence[tuple[Mapping[str, Any], Result]]
"""The settings that were drawn, in order, with their results."""


def check_optuna_installed() -> None:
    """Raise ConfigError if Optuna is missing."""
    if find_spec("optuna") is None:
        raise ConfigError("sweep.sampler: tpe needs Optuna, which is not installed; pip install 'structlearn[optuna]'")


def suggest_setting[AcceptedT](
    space: Mapping[str, Any],
    history: History,
    accept: Callable[[dict[str, Any]], AcceptedT | None],
    *,
    seed: int,
    runs: int,
) -> tuple[dict[str, Any], AcceptedT] | None:
    """Return a new setting, and what `accept` returned for it; None if no acceptable one is found.

    Args:
        space: the distributions of `sweep.random`.
        history: the settings so far, all within the space.
        accept: returns None to reject a setting.
        seed: `sweep.seed`.
        runs: `sweep.runs`, which limits the number of random draws.

    Raises:
        ConfigError: Optuna is missing on this machine.
    """
    seen = {_setting_key(setting) for setting, _ in history}

    def accept_once(setting: dict[str, Any]) -> AcceptedT | None:
        if (key := _setting_key(setting)) in seen:
            return None
        seen.add(key)
        return accept(setting)

    if sum(result.score is not None for _, result in history) >= STARTUP_SETTINGS:
        check_optuna_installed()
        with _silenced_optuna():
            study = _rebuild_study(space, history, seed)
            for _ in range(MAX_SUGGESTIONS):
                trial = study.ask()
                setting = _ask_setting(trial, space)
                if (accepted := accept_once(setting)) is not None:
                    return setting, accepted
                _reject_trial(study, trial)
    for setting in iter_draws(space, runs, seed):
        if (accepted := accept_once(setting)) is not None:
            return setting, accepted
    return None


def _setting_key(setting: Mapping[str, Any]) -> str:
    return repr(sorted(setting.items()))


@contextlib.contextmanager
def _silenced_optuna() -> Iterator[None]:
    import optuna

    before = optuna.logging.get_verbosity()
    optuna.logging.set_verbosity(optuna.logging.ERROR)
    try:
        with warnings.catch_warnings(action="ignore", category=optuna.exceptions.ExperimentalWarning):
            yield
    finally:
        optuna.logging.set_verbosity(before)


def _rebuild_study(space: Mapping[str, Any], history: History, seed: int) -> "optuna.Study":
    """Return a study that knows the history.

    TPE ranks complete trials first, then pruned ones by their last step and its value, then pruned ones without a
    value. Failed settings are the last kind: it would ignore trials that are told as failed, and try their region
    again. With `constant_liar` it keeps away from the settings that are still training.
    """
    import optuna
    from optuna.trial import TrialState, create_trial

    digest = hashlib.blake2b(f"{seed} {len(history)}".encode(), digest_size=4).digest()
    sampler = optuna.samplers.TPESampler(
        n_startup_trials=STARTUP_SETTINGS, seed=int.from_bytes(digest), multivariate=True, group=True,
        constant_liar=True,
    )  # fmt: skip
    study = optuna.create_study(sampler=sampler, direction="minimize")
    states = {
        "open": TrialState.RUNNING, "paused": TrialState.PRUNED, "done": TrialState.COMPLETE,
        "failed": TrialState.PRUNED, "cancelled": TrialState.FAIL,
    }  # fmt: skip
    for setting, (state, epoch, score) in history:
        parameters = find_parameters(space, setting)
        assert parameters is not None
        study.add_trial(
            create_trial(
                state=states[state],
                value=score if state == "done" else None,
                intermediate_values={epoch: score} if state == "paused" and score is not None else {},
                params={each.name: value for each, value in parameters.items()},
                distributions={each.name: _make_distribution(each) for each in parameters},
            )
        )
    return study


def _make_distribution(parameter: Parameter) -> "optuna.distributions.BaseDistribution":
    from optuna.distributions import CategoricalDistribution, FloatDistribution, IntDistribution

    _, kind, low, high = parameter
    if kind == "choice":
        return CategoricalDistribution(range(int(high) + 1))
    if kind.endswith("integer"):
        return IntDistribution(int(low), int(high), log=kind.startswith("log"))
    return FloatDistribution(low, high, log=kind.startswith("log"))


def _ask_setting(trial: "optuna.Trial", space: Mapping[str, Any]) -> dict[str, Any]:
    def suggest(parameter: Parameter) -> float:
        name, kind, low, high = parameter
        if kind == "choice":
            return trial.suggest_categorical(name, range(int(high) + 1))
        if kind.endswith("integer"):
            return trial.suggest_int(name, int(low), int(high), log=kind.startswith("log"))
        return trial.suggest_float(name, low, high, log=kind.startswith("log"))

    return build_setting(space, suggest)


def _reject_trial(study: "optuna.Study", trial: "optuna.Trial") -> None:
    from optuna.trial import TrialState

    study.tell(trial, state=TrialState.PRUNED)
