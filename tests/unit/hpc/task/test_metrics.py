"""The values of metrics: against scikit-learn, and several ranks against one."""

import json
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest
import torch
from devices import DEVICE, rng_state
from pydantic import TypeAdapter
from scipy import stats
from sklearn import metrics as sk
from torch.nn.functional import cross_entropy

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.sections.metrics import MetricConfig
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.task.metrics import metric_set
from structlearn.hpc.task.metrics.entries import configured_entry, task_entries
from structlearn.hpc.task.metrics.metric_set import MetricError, MetricSet
from structlearn.hpc.task.score import Score

pytestmark = [pytest.mark.device_ci, pytest.mark.placed]

SECTION = TypeAdapter(MetricConfig)
MINE = "custom_metrics"


@pytest.fixture(autouse=True)
def _support(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "support")


def build(entries, kind, scaler=None, objects=None, axis=None):
    sections = map(SECTION.validate_python, entries)
    made = [configured_entry(f"metrics.{index}", each, DEVICE) for index, each in enumerate(sections)]
    return MetricSet([*made, *task_entries(objects, DEVICE)], kind, scaler, field_axis=axis)


def evaluate(metrics, outputs, targets, comm=None, loss=1.0):
    for batch in zip(outputs.split(16), targets.split(16), strict=True) if len(targets) else ():
        metrics.update(*batch)
    return metrics.finish(Score(loss, 0.5), comm or SingleProcess(), "valid").metrics


def classes(count, *shape):
    """Logits [..., count] in [0, 1], where torchmetrics would take them for probabilities, and classes."""
    generator = torch.Generator().manual_seed(count)
    targets = torch.randint(count, shape, generator=generator)
    outputs = torch.rand(*shape, count, generator=generator) + 0.3 * torch.eye(count)[targets]
    return outputs / 1.3, targets.masked_fill(torch.rand(shape, generator=generator) < 0.2, -100)


def numbers(columns):
    generator = torch.Generator().manual_seed(0)
    targets = torch.randn(90, columns, generator=generator)
    return targets + torch.randn(90, columns, generator=generator) / 2, targets


@pytest.mark.parametrize("count", [2, 4])
@pytest.mark.parametrize(
    ("kind", "shape"), [("classification", (90,)), ("sequence", (20, 7)), ("segmentation", (20, 3, 4))]
)
def test_metrics_of_classes_equal_those_of_scikit_learn(kind, shape, count):
    outputs, targets = classes(count, *shape)
    logits, true = outputs[targets >= 0], targets[targets >= 0]
    predicted, likely, average = logits.argmax(1), logits.double().softmax(1), "binary" if count == 2 else "macro"
    truth, likely = (true, likely[:, 1]) if count == 2 else (torch.eye(count)[true], likely)
    expected = {
        "f1": sk.f1_score(true, predicted, average=average),
        "dice": sk.f1_score(true, predicted, average=average),
        "precision": sk.precision_score(true, predicted, average=average),
        "recall": sk.recall_score(true, predicted, average=average),
        "iou": sk.jaccard_score(true, predicted, average=average),
        "mcc": sk.matthews_corrcoef(true, predicted),
        "cohen_kappa": sk.cohen_kappa_score(true, predicted),
        "auroc": sk.roc_auc_score(truth, likely),
        "average_precision": sk.average_precision_score(truth, likely),
        "perplexity": math.exp(cross_entropy(logits, true)),
        "bits_per_token": sk.log_loss(true, logits.double().softmax(1)) / math.log(2),
    }
    entries = [*expected, {"name": "f1", "average": "weighted", "alias": "weighted"}, "torchmetrics:AUROC"]
    entries[-1] = {"name": entries[-1], "alias": "by_path"}
    expected |= {"weighted": sk.f1_score(true, predicted, average="weighted"), "by_path": expected["auroc"]}
    given = outputs.movedim(-1, 1) if kind == "segmentation" else outputs
    assert evaluate(build(entries, kind), given, targets) == pytest.approx(expected, abs=1e-6)
    assert evaluate(build(entries, "custom"), given, targets) == pytest.approx(expected, abs=1e-6)  # by the shapes


def test_a_class_without_samples_does_not_lower_a_perfect_score():
    targets = torch.arange(30) % 3
    found = evaluate(build(["auroc", "average_precision", "f1"], "classification"), torch.eye(5)[targets], targets)
    assert found == pytest.approx({"auroc": 1, "average_precision": 1, "f1": 1})


def test_multilabel_metrics_ignore_single_labels():
    outputs, noise = numbers(3)
    targets = (noise > 0).float()
    targets[::4, 1] = -100
    columns = [(true[true >= 0], logits[true >= 0]) for true, logits in zip(targets.T, outputs.T, strict=True)]
    expected = {
        "f1": sum(sk.f1_score(true, logits > 0) for true, logits in columns) / 3,
        "iou": sum(sk.jaccard_score(true, logits > 0) for true, logits in columns) / 3,
        "auroc": sum(sk.roc_auc_score(*each) for each in columns) / 3,
        "average_precision": sum(sk.average_precision_score(*each) for each in columns) / 3,
    }
    assert evaluate(build(list(expected), "multilabel"), outputs, targets) == pytest.approx(expected, abs=1e-6)


@pytest.mark.parametrize(("columns", "std", "mean"), [(1, 1e-4, 1e-3), (2, 50.0, 1e5)])
def test_regression_metrics_are_in_the_units_of_the_targets(columns, std, mean):
    outputs, targets = numbers(columns)
    scaler = TargetScaler(*(torch.full((columns,), each, dtype=torch.float64) for each in (mean, std)))
    predicted, true = (each.double().numpy() * std + mean for each in (outputs, targets))
    expected = {
        "mae": sk.mean_absolute_error(true, predicted),
        "mse": sk.mean_squared_error(true, predicted),
        "rmse": sk.root_mean_squared_error(true, predicted),
        "mape": sk.mean_absolute_percentage_error(true, predicted),
        "r2": sk.r2_score(true, predicted),
        "pearson": sum(stats.pearsonr(*each)[0] for each in zip(true.T, predicted.T, strict=True)) / columns,
        "spearman": sum(stats.spearmanr(*each)[0] for each in zip(true.T, predicted.T, strict=True)) / columns,
    }
    found = evaluate(build(list(expected), "regression", scaler), outputs, targets)
    assert found == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize(("unit", "offset"), [(1e-24, 0), (1e20, 0), (1, 1e9)])
def test_regression_metrics_hold_in_any_unit_and_leave_out_missing_targets(unit, offset):
    outputs, targets = (each.double() + offset for each in numbers(3))
    targets[::3, 0] = targets[:40, 1] = targets[:, 2] = math.nan
    columns = [np.stack([targets[:, index], outputs[:, index]]) for index in range(3)]
    columns = [each[:, ~np.isnan(each[0])] for each in columns]
    cells = np.concatenate(columns, 1)
    expected = {
        "mae": sk.mean_absolute_error(*cells) * unit,
        "mse": sk.mean_squared_error(*cells) * unit**2,
        "mape": sk.mean_absolute_percentage_error(*cells),
        "rmse": np.mean([sk.root_mean_squared_error(*each) for each in columns[:2]]) * unit,
        "r2": np.mean([sk.r2_score(*each) for each in columns[:2]]),
        "pearson": np.mean([stats.pearsonr(*each)[0] for each in columns[:2]]),
        "spearman": np.mean([stats.spearmanr(*each)[0] for each in columns[:2]]),
    }
    found = evaluate(build(list(expected), "regression"), outputs * unit, targets * unit)
    assert found == pytest.approx(expected, rel=1e-5, abs=0)


@pytest.mark.parametrize("kind", ["regression", "custom"])
@pytest.mark.parametrize(("shape", "axis", "count"), [((2, 6), 0, 2), ((2, 6), None, 1), ((12,), "none", 1)])
def test_the_errors_of_a_field_are_over_all_its_points(kind, shape, axis, count):
    outputs, targets = (each.double() * torch.arange(1, 13) for each in numbers(12))
    targets[7] = 0
    errors, true = (each.numpy().reshape(90, count, -1) for each in (outputs - targets, targets))
    others = np.arange(90) != 7
    expected = {
        "rmse": np.sqrt(np.mean(errors**2, (0, 2))).mean(),
        "relative_l2": np.mean(np.linalg.norm(errors[others], axis=2) / np.linalg.norm(true[others], axis=2)),
        "mape": sk.mean_absolute_percentage_error(targets[others], outputs[others]),
    }
    metrics = build(list(expected), kind, axis=axis)
    assert evaluate(metrics, outputs.view(90, *shape), targets.view(90, *shape)) == pytest.approx(expected)
    assert metrics.mode("relative_l2") == "min"


def test_custom_metrics_get_their_names_options_and_directions_and_start_afresh():
    outputs, targets = classes(4, 20, 7)
    logits, true = outputs[targets >= 0], targets[targets >= 0]
    entries = [
        {"name": f"{MINE}:brier", "scale": 2, "mode": "min"}, f"{MINE}:RowCount", f"{MINE}:several",
        {"name": f"{MINE}:several", "alias": "whole", "flatten": False}, "torchmetrics.text:Perplexity",
    ]  # fmt: skip
    metrics, state = build(entries, "sequence"), rng_state()
    found = evaluate(metrics, outputs, targets)
    assert found == pytest.approx({
        "brier": 2 * sk.brier_score_loss(torch.eye(4)[true].flatten(), logits.softmax(1).flatten()) * 4,
        "row_count": len(true), "rows": len(true), "top_logit": float(logits.max()), "noise": 0,
        "whole_rows": 20, "whole_top_logit": float(outputs.max()), "whole_noise": 0,
        "perplexity": math.exp(cross_entropy(logits, true)),
    }, rel=1e-5)  # fmt: skip
    assert evaluate(metrics, outputs, targets) == found
    assert [metrics.mode(name) for name in ("brier", "row_count", "rows", "perplexity")] == ["min", "max", None, "min"]
    assert all(map(torch.equal, rng_state(), state, strict=True))


def test_segmentation_metrics_of_torchmetrics_get_masks():
    targets = classes(3, 4, 5, 6)[1]
    outputs = torch.eye(3)[targets.clamp(min=0)].movedim(-1, 1)
    assert evaluate(build(["torchmetrics.segmentation:DiceScore"], "segmentation"), outputs, targets) == {
        "dice_score": 1
    }


class ThreadRanks:
    """The two collectives of metrics, between threads."""

    def __init__(self, rank, board, barrier):
        self.rank, self.size, self.board, self.barrier = rank, len(board), board, barrier

    def share(self, value):
        self.board[self.rank] = value
        self.barrier.wait()
        found = list(self.board)
        self.barrier.wait()
        return found

    def all_gather(self, value, label):
        return [json.loads(each) for each in self.share(json.dumps(value))]

    def broadcast_(self, values, label, root=0):
        values.copy_(self.share(values.clone())[root])


def on_ranks(make, outputs, targets, sizes):
    """Return the result, or the error, of each rank."""
    board, barrier = [None] * len(sizes), threading.Barrier(len(sizes), timeout=60)
    sets = [make() for _ in sizes]
    for metrics, shard, true in zip(sets, outputs.split(sizes), targets.split(sizes), strict=True):
        for batch in zip(shard.split(16), true.split(16), strict=True) if len(true) else ():
            metrics.update(*batch)
    with ThreadPoolExecutor(len(sizes)) as pool:
        ranks = [ThreadRanks(rank, board, barrier) for rank in range(len(sizes))]
        done = [
            pool.submit(evaluate, each, outputs[:0], targets[:0], comm) for each, comm in zip(sets, ranks, strict=True)
        ]
    return [each.exception() or each.result() for each in done]


@pytest.mark.parametrize("sizes", [[45, 45], [0, 70, 20], [89, 0, 1]])
@pytest.mark.parametrize("kind", ["classification", "regression"])
def test_ranks_with_uneven_shards_or_none_agree_with_one(kind, sizes):
    if kind == "regression":
        entries = ["rmse", "r2", "mape", "relative_l2", "pearson", "spearman", "torchmetrics:R2Score"]
        data, make = numbers(2), partial(build, entries, kind)
    else:
        entries = ["f1", "auroc", "mcc", "perplexity", f"{MINE}:median_margin", f"{MINE}:RowCount"]
        data, make = classes(4, 90), lambda: build(entries, kind, objects=[import_module(MINE).hard_cases()])
    alone, found = evaluate(make(), *data), on_ranks(make, *data, sizes)
    assert found[0] == pytest.approx(alone, rel=1e-6)
    assert found == [found[0]] * len(sizes)


def test_an_error_on_one_rank_is_raised_on_all():
    found = on_ranks(partial(build, [f"{MINE}:broken"], "classification"), *classes(4, 90), [0, 90])
    assert all(
        isinstance(each, MetricError) and "ValueError: no good (custom_metrics.py" in str(each) for each in found
    )


def test_a_diverged_model_has_no_metrics_and_no_error():
    assert evaluate(build([f"{MINE}:broken"], "classification"), *classes(4, 90), loss=math.nan) == {}


@pytest.mark.parametrize(
    ("entries", "count", "message"),
    [
        (["mae"], 4, "metrics.0: mae is for a regression, but the task is classification; take one of accuracy, f1"),
        ([{"name": "f1", "average": "binary"}], 4, "there are 4 outputs; take macro or micro"),
        ([{"name": "f1", "threshold": 0.3}], 4, "has no option threshold in a multiclass task"),
        (["torchmetrics.classification:BinaryAUROC"], 4, "is for two classes, but there are 4"),
        (["torchmetrics:ConfusionMatrix"], 4, r"returns int64 \(4, 4\), but a metric is one number"),
        ([f"{MINE}:named_loss"], 4, "named 'loss', but that name is taken"),
        ([f"{MINE}:brier", f"{MINE}:brier"], 4, "named 'brier', but that name is taken"),
        ([f"{MINE}:TaskWithMethod"], 4, "is no metric"),
        (["f1"], 5001, "at most 5,000 classes, but there are 5,001; give it average: micro"),
        (["iou"], 5001, "at most 5,000 classes"),
    ],
)
def test_an_unsuited_metric_says_why(entries, count, message):
    with pytest.raises(MetricError, match=message):
        evaluate(build(entries, "classification"), torch.rand(8, count), torch.arange(8) % 4)


@pytest.mark.parametrize("entry", ["auroc", f"{MINE}:brier"])
def test_what_is_kept_of_the_samples_is_limited(entry, monkeypatch):
    monkeypatch.setattr(metric_set, "MAX_STATE_BYTES", 1000)
    with pytest.raises(MetricError, match="thresholds: 200"):
        evaluate(build([entry], "classification"), *classes(4, 90))
    assert evaluate(build([{"name": "auroc", "thresholds": 200}], "classification"), *classes(4, 90))["auroc"] > 0.5
