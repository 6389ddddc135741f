"""Evaluate a run's trained model on the run's held-out samples or on other data (``structlearn evaluate``)."""

from collections.abc import Mapping, Sequence
from os import PathLike
from typing import Any

from structlearn.arguments.user_paths import expand_user_path
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.python_values import convert_argument, find_objects
from structlearn.hpc.config.sections.metrics import MetricConfig
from structlearn.hpc.config.user_input import normalize_input
from structlearn.hpc.data.overlap_refusal import refuse_overlap
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.trained.ensemble import RunFolders, find_members, score_ensemble
from structlearn.hpc.trained.scored_splits import ScoredSplit, splits_to_score
from structlearn.hpc.trained.trained_model import TrainedModel


def evaluate(
    run_dir: RunFolders,
    data: Any = None,
    *,
    size: float | str | None = None,
    ensemble: bool = False,
    metrics: Any = (),
) -> dict[str, Any]:
    """Evaluate a run's trained model on its validation and test samples, or on other data.

    Other data are normalized like the run's, and their columns and classes are matched by name. Images get the run's
    size and crop, also under another `name`. The validation and test splits are scored; without such splits, all
    samples count as the test split. Samples that the model was trained on are left out, unless `data` has
    {"overlap": "allow"}. Arrays may have other sizes than in training, such as a finer grid, if the model takes them.

    Args:
        run_dir: the run's folder; it is not modified. A list of folders is an ensemble of these runs.
        data: keys of the section `data` that differ from the run's, such as {"root": "others.csv"}; or samples, as
            :func:`train` takes them. Of the run's own samples, only the held-out ones are scored.
        size: one of the run's `pruning.sizes`; None: the last.
        ensemble: average the finished seeds of a sweep of one setting, or of the setting of this run of a sweep.
        metrics: further metrics, as the key `metrics` takes them, such as ["mae", "mine:score"].

    Returns:
        `test_loss`, `test_accuracy`, `test_top5_accuracy` and `test_samples`, and the same for `valid`. Metrics that do
        not apply, such as the accuracy of a regression, are None. With a custom loss, `test_task_loss` is the
        cross-entropy or the mean squared error. Metrics are `test_NAME` and `valid_NAME`. The keys of a named test set
        end in its name, as in `test_loss_on_fine`. An ensemble is scored on samples that no member was trained on. It
        adds `members`, the scores of each on these samples, and `members_mean`.

    Raises:
        RunError: the run has not ended, or its data have changed.
        ConfigError: there is no run, or the data do not fit the model, or the members do not fit each other.
            Or the model was trained on all these samples.
    """
    data = convert_argument("data", data)
    further = parse_metrics(metrics)
    if ensemble or not isinstance(run_dir, str | PathLike):
        return score_ensemble(find_members(run_dir), data, size, further)
    network = TrainedModel(expand_user_path(run_dir), size=size)
    network.add_metrics(further)
    return {"run_dir": str(run_dir), **score_model(network, data)}


def parse_metrics(metrics: Any) -> tuple[MetricConfig, ...]:
    """Return the sections for a list of metrics, a single one, or names between commas. Raises ConfigError."""
    if isinstance(metrics, str):
        metrics = metrics.replace(",", " ").split()
    elif not isinstance(metrics, list | tuple):
        metrics = [] if metrics is None else [metrics]
    values = {"metrics": convert_argument("metrics", metrics)}
    if any(find_objects(values)):
        raise ConfigError(
            "metrics: evaluate takes no objects; put it into a file such as mine.py, and give 'mine:NAME'"
        )
    return validate_config(normalize_input(values)).metrics


def score_model(network: TrainedModel, data: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the scores of :func:`evaluate` for a model that is already loaded."""
    return score_splits(without_training_samples(splits_to_score(network, data)))


def score_splits(splits: Sequence[ScoredSplit]) -> dict[str, Any]:
    """Return the scores of one model on its splits."""
    found: dict[str, Any] = {}
    task = None
    for split in splits:
        task = task or split.task()
        found |= split.score(split.network.model, task)
    return found


def without_training_samples(splits: Sequence[ScoredSplit]) -> list[ScoredSplit]:
    """Leave the samples that the model was trained on out of other data, unless ``data.overlap`` allows them.

    Raises:
        ConfigError: none remain.
    """
    kept = []
    for split in splits:
        trained = None if split.is_held_out else split.trained_mask()
        if trained is None or not trained.any():
            kept.append(split)
            continue
        count = int(trained.sum())
        fault = f"data: {count:,} of these {len(trained):,} {split.name} samples were trained on"
        if split.config.overlap == "allow" or (trained.all() and not kept and split is splits[-1]):
            print_notice(refuse_overlap(split.config, fault, "give other samples"))
            split.network.scored_training_samples[split.name] = count
            kept.append(split)
            continue
        print_notice(f"{fault}; they are left out")
        if not trained.all():
            kept.append(split.at(split.positions[~trained]))
    return kept
