"""All metrics of a run. :func:`build_metrics` makes them, and ``evaluate_model`` feeds them."""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from numbers import Real
from typing import Any, Final

import numpy as np
import torch

from structlearn.arguments.score_names import mode_by_name
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data_common import ChannelAxis
from structlearn.hpc.config.sections.metrics import DEFAULT_REGRESSION_METRICS, RESERVED_NAMES, Mode
from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.task.custom_task import CustomTask
from structlearn.hpc.task.metrics.accumulators import Accumulator, gather_states, pack_state, unpack_state
from structlearn.hpc.task.metrics.entries import MetricEntry, configured_entry, default_regression_entry, task_entries
from structlearn.hpc.task.metrics.predictions import Predictions, UnsuitedMetricError
from structlearn.hpc.task.score import Score
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.hpc.task.task import Task
from structlearn.tasks.batch_tree import describe_tree
from structlearn.torch_utils.restore_state import current_device, preserve_rng_state

MAX_STATE_BYTES: Final = 2**31
"""Most bytes that all metrics may keep of one evaluation, over all ranks. One rank needs a few times as much."""

_Result = tuple[str, str, float, Mode | None, bool]
"""One value: its metric's title, its name, itself, its direction, and whether it is a fallback."""


class MetricError(RunError):
    """A metric has failed. All ranks raise it together."""


class MetricComputeError(MetricError):
    """A metric has taken all batches, but has no value for them. It may have one for others."""


class MetricSet:
    """The metrics of a run, and its monitor. It holds nothing from one evaluation to the next.

    Args:
        entries: the metrics, in the order in which they are shown.
        kind: the task's kind.
        scaler: by which regression targets were standardized.
        are_probabilities: as in `Predictions`.
        field_axis: likewise.

    Attributes:
        all_entries: the argument `entries`.
        entries: those of the metrics that take outputs and targets.
        modes: the direction of each metric that has had a value, by name; None if it is unknown.
        origins: the key of the configuration that has computed each of these, such as `metrics.0` or `task`.
        monitor: the name of the monitored score, without ``valid_``; empty if there is none.
        kept_bytes: what the metrics of all ranks kept of the samples in the last evaluation.
    """

    def __init__(
        self,
        entries: Sequence[MetricEntry] = (),
        kind: str = "custom",
        scaler: TargetScaler | None = None,
        *,
        are_probabilities: bool = False,
        field_axis: ChannelAxis = None,
    ) -> None:
        self._are_probabilities, self._field_axis = are_probabilities, field_axis
        self.all_entries, self._kind, self._scaler = entries, kind, scaler
        self.entries = [each for each in entries if not each.is_from_loss]
        self.modes: dict[str, Mode | None] = {}
        self.origins: dict[str, str] = {}
        self.monitor, self.kept_bytes = "", 0
        self.accumulators: list[Accumulator] = []
        self._has_samples, self._error = False, ""

    def reset(self) -> None:
        """Forget the batches so far."""
        self._has_samples, self._error = False, ""
        for metric in self.accumulators:
            metric.reset()

    def update(self, outputs: Any, targets: Any, ranks: int = 1) -> None:
        """Add a batch of one of `ranks` ranks. An error is kept for :meth:`finish`, so that no rank is left waiting."""
        batch = Predictions(
            outputs,
            targets,
            self._kind,
            self._scaler,
            are_probabilities=self._are_probabilities,
            field_axis=self._field_axis,
        )
        if self._error or batch.is_empty:
            return
        for index, entry in enumerate(self.entries):
            with self._guard(entry, batch):
                if index == len(self.accumulators):
                    self.accumulators.append(entry.build(batch))
                self.accumulators[index].update(batch)
            if self._error:
                return
        self._has_samples = True
        if (kept := ranks * sum(metric.kept_bytes for metric in self.accumulators)) > MAX_STATE_BYTES:
            self._error = too_large_message(kept)

    def pack_states(self) -> list[bytes]:
        """Return each metric's state of the batches so far. Raises MetricError."""
        if self._error:
            raise MetricError(self._error)
        return [pack_state(metric.state()) for metric in self.accumulators]

    def merge_packed(self, earlier: Sequence[bytes]) -> None:
        """Add the batches behind a result of :meth:`pack_states`. This set must have had a batch."""
        if earlier and not self._error:
            for metric, packed in zip(self.accumulators, earlier, strict=True):
                metric.merge([unpack_state(packed), metric.state()])

    def finish(self, score: Score, comm: Communicator, what: str, *, strict: bool = False) -> Score:
        """Return the task's score with the values of all metrics, the same on all ranks. Collective.

        Args:
            score: the task's score of the batches.
            comm: the ranks.
            what: name of the samples, for messages.
            strict: raise errors even if the loss is not finite. Otherwise a diverged model has no metrics.

        Raises:
            MetricError: a metric has failed, gives no number, or has the name of another.
        """
        results: list[_Result] = [("task", name, value, None, False) for name, value in score.metrics.items()]
        perplexity = float(torch.tensor(score.loss, dtype=torch.float64).exp())
        results += [(each.title, each.name, perplexity, "min", False) for each in self.all_entries if each.is_from_loss]
        try:
            results += self._reduce(comm, f"gather the metrics of {what}") if self.entries else []
        except MetricError:
            if strict or math.isfinite(score.loss):
                raise
        finally:
            self.reset()
        order = {each.title: index for index, each in enumerate(self.all_entries)}
        results.sort(key=lambda result: order.get(result[0], -1))
        return self.monitored(self._with_results(score, results))

    def monitored(self, score: Score) -> Score:
        """Return a score that compares by the monitor, if there is one."""
        if not self.monitor:
            return score
        value = score.by_name().get(self.monitor, math.nan)
        return score._replace(monitored=value if self.mode(self.monitor) == "max" else -value)

    def mode(self, name: str) -> Mode | None:
        """Return the direction of a metric or a standard score; None if it is unknown."""
        return self.modes.get(name) or mode_by_name(name)

    def _reduce(self, comm: Communicator, label: str) -> list[_Result]:
        """Compute the metrics on the first rank that has samples, from the states of all, and share the results."""
        packed = []
        if self._has_samples:
            for entry, metric in zip(self.entries, self.accumulators, strict=False):
                with self._guard(entry):
                    packed.append(pack_state(metric.state()) if comm.size > 1 else b"")
        kept = sum(metric.kept_bytes for metric in self.accumulators)
        everyone = self._share(comm, [kept, list(map(len, packed))], label, MetricError)
        self.kept_bytes = sum(kept for kept, _ in everyone)
        sizes = {rank: lengths for rank, (_, lengths) in enumerate(everyone) if lengths}
        if not sizes:
            return []
        if (total := sum(map(sum, sizes.values()))) > MAX_STATE_BYTES:
            raise MetricError(too_large_message(total))
        others, results = gather_states(packed, sizes, comm, label), []
        for entry, metric, states in zip(self.entries, self.accumulators, others, strict=False):
            if comm.rank == min(sizes) and not self._error:
                with self._guard(entry):
                    if states:
                        metric.merge([metric.state(), *states])
                    results += _named_results(entry, metric)
        return [tuple(each) for each in self._share(comm, results, label, MetricComputeError)[min(sizes)]]

    def _share(self, comm: Communicator, value: Any, label: str, error: type[MetricError]) -> list[Any]:
        """Return the value of each rank, or raise the first error that any of them has kept."""
        errors, values = zip(*comm.all_gather([self._error, value], label), strict=True)
        if any(errors):
            raise error(next(filter(None, errors)))
        return list(values)

    @contextmanager
    def _guard(self, entry: MetricEntry, batch: Predictions | None = None) -> Iterator[None]:
        """Keep the error of a metric's code as a message. Keep its random numbers from changing the training's."""
        try:
            with preserve_rng_state(current_device()):
                yield
        except UnsuitedMetricError as error:
            self._error = f"{entry.title} {error}"
        except RunError as error:
            self._error = str(error)
        except MemoryError, torch.OutOfMemoryError:
            raise
        except Exception as error:  # noqa: BLE001 - a user's code may raise anything
            given = f"; {batch.describe()}" if batch is not None else ""
            self._error = f"{entry.title} failed: {describe_user_error(error)}{given}"

    def _with_results(self, score: Score, results: Sequence[_Result]) -> Score:
        """Return the score with the results under their names, whose directions are noted."""
        values: dict[str, float] = {}
        keys = {"task": "task"} | {entry.title: entry.key for entry in self.all_entries}
        defaults = {entry.title for entry in self.entries if entry.is_default}
        for title, given, value, mode, is_fallback in results:
            name = re.sub(r"\W+", "_", given).strip("_")
            if title in defaults and (name in values or math.isnan(value)):
                continue
            if name == "accuracy" and math.isnan(score.accuracy):
                score = score._replace(accuracy=value)
                self.origins[name] = keys[title]
            elif not name or name in values or (name in RESERVED_NAMES and not is_fallback):
                raise MetricError(
                    f"{title} gives a metric named {given!r}, but that name is {'taken' if name else 'empty'}; rename "
                    f"it (an entry of metrics takes alias: NAME)"
                )
            elif not is_fallback:
                values[name] = value
                self.origins[name] = keys[title]
                self.modes.setdefault(name, mode or mode_by_name(name))
        return score._replace(metrics=values)


def build_metrics(config: Config, task: Task, scaler: TargetScaler | None, labels: Sequence[str]) -> MetricSet:
    """Build the metrics that a configuration and its task ask for, to be passed to ``evaluate_model``.

    Args:
        config: the run.
        task: its task.
        scaler: by which the outputs and targets of a regression are standardized; None if they are not.
        labels: the names of the model's classes.

    Raises:
        ConfigError: a metric cannot be loaded.
    """
    user = task.user if isinstance(task, CustomTask) else None
    if user is None:  # the cross-entropy need not be computed twice
        by_loss = isinstance(task, SupervisedTask) and task.criterion is None and task.target_kind.has_classes
    else:  # without `predict`, only the user's loss knows how logits and tokens line up
        by_loss = not hasattr(user, "predict") and task.kind in {"custom", "sequence"}
    entries = [
        configured_entry(f"metrics.{index}", each, task.device, labels) for index, each in enumerate(config.metrics)
    ]
    entries = [
        replace(entry, is_from_loss=by_loss and section.name == "perplexity")
        for entry, section in zip(entries, config.metrics, strict=True)
    ]
    entries += task_entries(getattr(user, "metrics", None), task.device)
    if isinstance(task, SupervisedTask) and task.kind == "regression":
        entries += [default_regression_entry(name, task) for name in DEFAULT_REGRESSION_METRICS]
    metrics = MetricSet(
        entries, task.kind, scaler, are_probabilities=task.gives_probabilities, field_axis=task.field_axis
    )
    if isinstance(task, CustomTask):
        metrics.origins.update(dict.fromkeys(task.metric_keys, "task"))
    return metrics


def too_large_message(size: float) -> str:
    """Return the message for metrics that keep too much of an evaluation."""
    return (
        f"metrics: they keep {size / 2**30:,.1f} GiB or more of an evaluation, and {MAX_STATE_BYTES / 2**30:g} GiB are "
        f"allowed; give auroc and average_precision thresholds: 200, write a custom metric as a torchmetrics.Metric "
        f"that sums, or lower evaluation.samples"
    )


def _named_results(entry: MetricEntry, metric: Accumulator) -> list[_Result]:
    """Compute a metric, and return its value or, for a dict, all its values."""
    result, higher = metric.compute(), metric.higher_is_better
    mode: Mode | None = entry.mode or (None if higher is None else "max" if higher else "min")
    if isinstance(result, Mapping):
        named = {f"{entry.prefix}{key}": _to_number(value, key) for key, value in result.items()}
    else:
        named = {entry.name: _to_number(result)}
    return [(entry.title, name, value, mode, entry.is_fallback) for name, value in named.items()]


def _to_number(value: Any, key: Any = None) -> float:
    if isinstance(value, torch.Tensor | np.ndarray | np.generic) and math.prod(value.shape) == 1:
        value = value.item()
    if not isinstance(value, Real):
        advice = "average it" if key is None else f"average its entry {key!r}, or leave that out in a subclass"
        raise UnsuitedMetricError(
            f"returns {describe_tree(value)}, but a metric is one number, or a dict of them; {advice}"
        )
    return float(value)
