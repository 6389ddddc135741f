"""What ``structlearn evaluate`` does with each single run: score it, store the scores, and time it."""

import math
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.sections.metrics import CustomMetric, recorded_name
from structlearn.hpc.config.sections.optimizer import CustomOptimizer
from structlearn.hpc.config.user_code import load_user_function
from structlearn.hpc.run_folder import SCORES_FILE
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.task.metrics.score_code import ScoreCode, find_score_code, read_score_code
from structlearn.hpc.trained.export_model import inference_module
from structlearn.hpc.trained.latency import record_latency
from structlearn.hpc.trained.score_samples import parse_metrics, score_model, score_splits, without_training_samples
from structlearn.hpc.trained.scored_splits import ScoredSplit, splits_to_score
from structlearn.hpc.trained.stored_scores import has_more_samples, name_other_data, store_scores
from structlearn.hpc.trained.trained_model import TrainedModel
from structlearn.hpc.trained.whole_scores import score_other_models

_LOSS_TOLERANCE: Final = 1e-4
"""The relative difference in a loss that another device or batch size may cause."""


class RunEvaluator:
    """Evaluates runs in one way, and notes what it has stored.

    Args:
        run_dirs: all runs that it will be given.
        data: the keys of the section `data` that differ from the runs'.
        size: one of the runs' `pruning.sizes`; None: the last.
        metrics: further metrics, as the user has given them.
        last_epoch: whether to take the model of the last epoch in place of the selected one.

    Attributes:
        stored: the names of the stored scores, by run.
    """

    def __init__(
        self, run_dirs: Sequence[Path], data: dict[str, Any], size: str | None, metrics: Any, *, last_epoch: bool
    ) -> None:
        self.metrics, self.data, self._size, self._last_epoch = parse_metrics(metrics), data, size, last_epoch
        self._data_name = name_other_data(data, run_dirs)
        self._current_metrics: dict[str, Any] = {}
        self._current_code: dict[str, ScoreCode] = {}
        self._import_metrics()
        self._redefined: set[str] = set()
        self._write_errors: list[str] = []
        self.stored: dict[Path, list[str]] = {}

    @property
    def has_other_data(self) -> bool:
        """Whether the scores get other names than those on the runs' own samples."""
        return bool(self._data_name.name)

    def _import_metrics(self) -> None:
        """Load the custom metrics from the files as they are now. A run's copy of them may lack a newer metric."""
        for metric in self.metrics:
            if isinstance(metric, CustomMetric):
                with suppress(Exception):  # the copy may have it; otherwise scoring reports the error
                    self._current_metrics[metric.name] = load_user_function("metrics", metric)
                    self._current_code[metric.name] = read_score_code(metric.name)

    def evaluate(self, run_dir: Path) -> dict[str, Any]:
        """Return a run's scores and inference time. Raises RunError."""
        model = TrainedModel(run_dir, size=self._size, last_epoch=self._last_epoch)
        finished = model.finished
        if self._last_epoch and finished.is_rebuilt and isinstance(model.config.optimizer, CustomOptimizer):
            _check_recorded_loss(model)
        model.add_metrics(self.metrics)
        finished.objects.update(self._current_metrics)
        splits = without_training_samples(splits_to_score(model, self.data))
        scores = score_splits(splits)
        was_limited = not self.has_other_data and any(map(has_more_samples, splits))
        has_sets = any(split.test_set for split in splits)
        if self.metrics or self.has_other_data or self._last_epoch or was_limited or has_sets:
            self._store(model, splits, scores, was_limited=was_limited)
        is_final = not finished.is_earlier_size and not self._last_epoch
        latency = record_latency(
            run_dir, lambda: inference_module(finished, run_dir), again=not self.data, store=is_final
        )
        return {"run_dir": str(run_dir), **scores, "inference": latency}

    def _store(
        self, model: TrainedModel, splits: Sequence[ScoredSplit], scores: dict[str, Any], *, was_limited: bool
    ) -> None:
        own = model.finished.config.metrics
        if not self.has_other_data:
            changed = {recorded_name(metric) for metric in self.metrics if metric not in own}
            self._redefined |= changed.intersection(map(recorded_name, own))
        code = find_score_code(model.config, model.metric_origins, self._current_code)
        try:
            names = store_scores(splits, scores, self._data_name, code)
            if was_limited:  # a run's sizes must stay comparable
                names += score_other_models(model.run_dir)
        except OSError as error:
            self._write_errors.append(f"{model.run_dir / SCORES_FILE} cannot be written ({error.strerror or error})")
            return
        if names:
            self.stored[model.run_dir] = names

    def describe(self, *, only_problems: bool) -> list[str]:
        """Return sentences on what tables can show now, and what they cannot."""
        sentences = []
        if self.stored and not only_problems:
            names = ", ".join(dict.fromkeys(name for names in self.stored.values() for name in names))
            sentences.append(f"stored for paper, report and collect ({format_count(len(self.stored), 'run')}): {names}")
        if self._redefined:
            sentences.append(
                f"tables keep the {', '.join(sorted(self._redefined))} that training has recorded; to store this one "
                f"too, give it an alias"
            )
        if self._write_errors:
            count = format_count(len(self._write_errors), "run")
            sentences.append(f"{self._write_errors[0]}, so tables lack these scores of {count}")
        return sentences


def _check_recorded_loss(model: TrainedModel) -> None:
    """Raise RunError unless the training weights of a custom optimizer give the losses of the record's last epoch."""
    scores, recorded = score_model(model), model.finished.recorded
    names = [name for name in ("valid_loss", "test_loss") if scores.get(name) is not None]
    if not names or not all(math.isclose(scores[name], recorded[name], rel_tol=_LOSS_TOLERANCE) for name in names):
        raise RunError(
            f"{model.run_dir}: its last weights do not repeat the recorded loss, so its custom optimizer may have "
            f"evaluated others; train with `answer: last` in another run_dir"
        )
