"""Try a run's metrics before its first step, and resolve its monitor."""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Literal

from torch import nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.checks.metric_checks import unknown_monitor_message
from structlearn.hpc.config.default_sets import required_keys
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.metrics import STANDARD_SCORES, Monitor
from structlearn.hpc.data import BatchLoader, DataSet
from structlearn.hpc.files.checkpoints.run_checkpoints import read_begun_state
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.task.evaluation import dummy_batch, evaluate_model
from structlearn.hpc.task.loss_reduction import preserve_loss_state
from structlearn.hpc.task.metrics import metric_set
from structlearn.hpc.task.metrics.metric_set import MetricComputeError, MetricError, MetricSet, build_metrics
from structlearn.hpc.task.metrics.positive_class import check_positive_class
from structlearn.hpc.task.score import Score
from structlearn.hpc.task.task import Task
from structlearn.tasks.batch_tree import Batch, count_samples, describe_tree, iter_tensors
from structlearn.torch_utils.restore_state import trial_pass
from structlearn.torch_utils.train_eval_modes import evaluating

_Part = Literal["valid", "test"]


def prepare_metrics(
    config: Config, task: Task, model: nn.Module, dataset: DataSet, loader: BatchLoader, comm: Communicator,
    group: Communicator | None = None,
) -> MetricSet:  # fmt: skip
    """Build a run's metrics, and learn their names and directions from one batch of each rank. Collective.

    Raises:
        ConfigError: a metric cannot be computed, or the monitor is none of the run's scores.
    """
    if "metrics.positive" in required_keys(config.defaults_version):
        check_positive_class(config, dataset.task, dataset.labels)
    metrics = build_metrics(config, task, dataset.scaler, dataset.labels)
    is_asked = any(not entry.is_default for entry in metrics.all_entries)
    if not (is_asked or config.monitor or task.metric_names):
        return metrics
    sizes = {"valid": len(dataset.valid), "test": len(dataset.test)}
    part: _Part = "valid" if sizes["valid"] else "test"
    if config.monitor and part != "valid":
        raise ConfigError(f"monitor: {config.monitor.name} needs validation samples; set data.validation above 0")
    if config.metrics and not sizes[part] and not dataset.test_sets:
        raise ConfigError("metrics: the run has no validation or test samples; set data.validation above 0")
    _check_perplexity(config, metrics, loader)
    is_plain_sequence = task.kind == "sequence" and config.task is None and config.loss is None
    if is_plain_sequence and not metrics.all_entries and config.monitor and config.monitor.score == "loss":
        metrics.monitor = "loss"  # a trial would tell nothing, and is costly for a language model
        return metrics
    seen: list[int] = []

    def evaluate(max_batches: int | None) -> Score:
        batches = loader.evaluation_batches(part, whole=task.is_joint, batch_size=config.evaluation.batch_size)
        seen.clear()
        counted = _counting(islice(batches, max_batches), seen)
        with trial_pass(model), evaluating(model), preserve_loss_state(task.user_object, task.device):
            return evaluate_model(
                model, counted, task, comm, part, metrics, strict=True, group=group, dummy=partial(dummy_batch, loader)
            )

    try:
        score = _first_usable_score(evaluate, config.monitor)
    except MetricError as error:
        raise ConfigError(str(error)) from None
    counts = comm.all_gather(sum(seen), "try the metrics")
    tried = counts[0] if task.is_joint else sum(counts)
    if (expected := metrics.kept_bytes * max(sizes.values()) / max(1, tried)) > metric_set.MAX_STATE_BYTES:
        raise ConfigError(metric_set.too_large_message(expected))
    if config.monitor is not None:
        _set_monitor(metrics, config.monitor, score, config)
    return metrics


def _check_perplexity(config: Config, metrics: MetricSet, loader: BatchLoader) -> None:
    """Raise ConfigError if the loss of a custom task, whose exponential is the perplexity, is no cross-entropy."""
    if config.task is None or not any(each.is_from_loss for each in metrics.all_entries):
        return
    batch = loader.first_batch()
    if all(tensor.is_floating_point() for tensor in iter_tensors(batch)):
        raise ConfigError(
            f"metrics: perplexity needs tokens or classes, but the batch {describe_tree(batch)} has no integers; leave "
            f"it out"
        )


def _counting(batches: Iterator[Batch], counts: list[int]) -> Iterator[Batch]:
    for batch in batches:
        counts.append(count_samples(batch))
        yield batch


def _first_usable_score(evaluate: Callable[[int | None], Score], monitor: Monitor | None) -> Score:
    """Return the score of one batch or, if that fails, of all samples: one batch may lack a class, or any label."""
    with suppress(MetricComputeError):
        score = evaluate(1)
        if not math.isnan(score.loss) and (monitor is None or monitor.score in _available_scores(score)):
            return score
    return evaluate(None)


def _available_scores(score: Score) -> Mapping[str, float]:
    """Return the metrics, and the standard scores that apply."""
    return {
        name: value
        for name, value in score.by_name().items()
        if name == "loss" or name not in STANDARD_SCORES or not math.isnan(value)
    }


def _set_monitor(metrics: MetricSet, monitor: Monitor, score: Score, config: Config) -> None:
    if monitor.score not in (names := _available_scores(score)):
        raise ConfigError(unknown_monitor_message(monitor, names))
    if monitor.mode and monitor.score in metrics.modes:
        metrics.modes[monitor.score] = monitor.mode
    if metrics.mode(monitor.score) is None and (begun := read_begun_state(config)) is not None:
        recorded = begun["record"].get("metrics", {}).get("modes", {})
        metrics.modes[monitor.score] = recorded.get(monitor.score) or None
    if metrics.mode(monitor.score) is None:
        raise ConfigError(
            f"monitor: it is not known whether a lower or a higher {monitor.name} is better; write monitor: "
            f"{{name: {monitor.name}, mode: min}} or mode: max, or give the metric an attribute higher_is_better"
        )
    metrics.monitor = monitor.score
