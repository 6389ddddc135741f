"""Named test sets and other grids: each score equals one that is computed by hand from the loaded model."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, TensorDataset

import structlearn
from structlearn import ConfigError, analysis
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.score_table import build_table
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import resolve_run_config
from structlearn.hpc.data.named_sets import are_named_sets
from structlearn.hpc.run import train_run
from structlearn.hpc.run_folder import is_resumable
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained import latency, whole_scores
from structlearn.jobs.commands.evaluate import evaluate_command
from structlearn.jobs.ranks.start_training import summary_from_status
from tests.support import grids
from tests.support.grids import fields

RUN = Path("runs/0")
TRAIN, VALID, FINE = fields(64, 16, 0), fields(16, 16, 1), fields(20, 32, 2)
SETS = dict(zip(("fine", "coarse", "nu_0_01"), grids.named_sets().values(), strict=True))
NAMED = {
    "epochs": 2, "optimizer": {"name": "adam", "lr": 0.05}, "metrics": ["mae", "rmse"],
    "data": {"name": "tests.support.grids:load", "batch_size": 8}, "model": {"name": "tests.support.grids:pointwise"},
}  # fmt: skip


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(latency, "MIN_SECONDS", 0.0)


class Pairs(Dataset):
    def __init__(self, pair, noise=0.0):
        self.inputs, self.targets, self.noise = *pair, noise

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        return self.inputs[index] + self.noise * torch.randn(()), self.targets[index]


class Stream(IterableDataset):
    def __init__(self, pair):
        self.pair = pair

    def __iter__(self):
        return zip(*self.pair, strict=True)


def as_columns(pair):
    return {"input": pair[0], "labels": pair[1]}


def train(test, *, train=TRAIN, valid=VALID, model=None, data=(), run_dir=RUN, **keys):
    keys = {"epochs": 2, "optimizer": "adam", "lr": 0.05, "progress": "none"} | keys
    samples = {"train": train, "test": test, "batch_size": 8, **({"valid": valid} if valid else {}), **dict(data)}
    return structlearn.train(model=model or grids.pointwise(), data=samples, run_dir=str(run_dir), **keys)


def train_named(run_dir=RUN, stop=None, **keys):
    config = resolve_run_config(NAMED | keys | {"run_dir": str(run_dir)})
    run_dir.mkdir(parents=True, exist_ok=True)
    stop = stop or StopRequest()
    return train_run(config, SingleProcess(), stop, progress="none", score_result=whole_scores.score_result)


def errors(pair, run_dir=RUN, **keys):
    return structlearn.load(run_dir, **keys)(pair[0]).detach().double() - pair[1]


def mse(pair, run_dir=RUN, **keys):
    return pytest.approx(float(errors(pair, run_dir, **keys).square().mean()), rel=1e-4)


def test_each_set_has_its_scores_in_the_summary_the_record_evaluate_and_the_table():
    train_named()
    summary, runs, evaluated = summary_from_status(RUN), analysis.load(RUN).runs, structlearn.evaluate(RUN)
    table = build_table(load_comparison("runs", with_failed=True), ()).numbers.set_index("score")["mean"]
    assert summary["named_sets"] == list(SETS)
    assert summary["test_loss"] is None
    assert list(table.index) == [f"test_rmse_on_{name}" for name in SETS]
    for name, pair in SETS.items():
        error = errors(pair)
        by_hand = {"loss": error.square().mean(), "mae": error.abs().mean(), "rmse": error.square().mean().sqrt()}
        for metric, value in by_hand.items():
            key = f"test_{metric}_on_{name}"
            assert [summary[key], runs[key].item(), evaluated[key]] == pytest.approx([float(value)] * 3, rel=1e-4)
        assert table[f"test_rmse_on_{name}"] == pytest.approx(float(by_hand["rmse"]), rel=1e-4)
        assert evaluated[f"test_samples_on_{name}"] == len(pair[0])


@pytest.mark.parametrize(
    ("form", "keys"),
    [
        (Pairs, {}),
        (Pairs, {"standardize_targets": True, "normalize": "channel", "channel_axis": 0}),
        (tuple, {"standardize_targets": True, "normalize": "channel", "channel_axis": 0}),
        (as_columns, {}),
        (Stream, {}),
        (lambda pair: DataLoader(TensorDataset(*pair), batch_size=8), {}),
    ],
    ids=["Datasets", "scaled Datasets", "scaled arrays", "columns", "streams", "loaders"],
)
def test_sets_of_every_form_are_scored(form, keys):
    summary = train({name: form(pair) for name, pair in SETS.items()}, train=form(TRAIN), valid=form(VALID), data=keys)
    shift, scale = (TRAIN[0].mean(), TRAIN[0].std(correction=0)) if keys else (0, 1)
    for name, (inputs, targets) in SETS.items():
        assert summary[f"test_loss_on_{name}"] == mse(((inputs - shift) / scale, targets))


def test_a_run_without_validation_has_only_the_scores_of_its_sets():
    summary = train({"fine": FINE}, valid=None, data={"validation": 0}, metrics=["mae", "rmse"])
    assert summary["test_mae_on_fine"] == pytest.approx(float(errors(FINE).abs().mean()), rel=1e-4)
    assert build_table(load_comparison("runs", with_failed=True), ()).numbers["score"].tolist() == ["test_rmse_on_fine"]


def test_classes_are_numbered_alike_in_all_sets():
    def part(seed, classes):
        labels = torch.tensor(classes).repeat(12)
        return torch.randn(len(labels), 3, generator=torch.Generator().manual_seed(seed)) + labels[:, None], labels

    late = part(2, [5, 7])
    summary = train({"late": late}, train=part(0, [2, 5, 7]), valid=part(1, [2, 5, 7]), model={"name": "mlp"})
    predicted = structlearn.predict(RUN, late[0])["class"].astype(int)
    assert summary["test_accuracy_on_late"] == pytest.approx((predicted == late[1].numpy()).mean())


class Rollout:
    """Apply the model once for each step of a trajectory."""

    def loss(self, model, batch):
        state, total = batch[:, 0], 0
        for step in range(1, batch.shape[1]):
            state = model(state)
            total = total + (state - batch[:, step]).square().mean()
        return total / (batch.shape[1] - 1)


def test_a_task_scores_trajectories_of_other_lengths():
    def trajectories(count, points, seed, steps):
        return torch.stack([0.9**step * fields(count, points, seed)[0] for step in range(steps)], 1)

    sets = {"long": trajectories(11, 16, 2, 6), "fine": trajectories(8, 32, 3, 2)}
    first, valid = trajectories(64, 16, 0, 2), trajectories(16, 16, 1, 3)
    summary = train(sets, train=first, valid=None, data={"valid": valid, "task": "custom"}, task=Rollout())
    for name, batch in sets.items():
        by_hand = Rollout().loss(structlearn.load(RUN), batch).item()
        assert summary[f"test_loss_on_{name}"] == pytest.approx(by_hand, rel=1e-4)


def test_each_size_of_a_pruned_run_is_scored():
    model = {"name": "tests.support.grids:pointwise", "width": 16}
    train_named(epochs=6, model=model, pruning={"name": "budget", "sizes": [0.6, 0.3]})
    sizes = summary_from_status(RUN)["sizes"]
    assert sizes[0]["parameters"] > sizes[1]["parameters"]
    for size in sizes:
        assert size["test_loss_on_fine"] == mse(FINE, size=size["size"])


def test_a_run_that_is_stopped_after_each_batch_of_its_sets_ends_with_the_same_scores(monkeypatch):
    load, codes = whole_scores.TrainedModel, []

    def load_and_stop(*arguments):
        stop.requested = True
        return load(*arguments)

    monkeypatch.setattr(whole_scores, "TrainedModel", load_and_stop)
    while 0 not in codes and len(codes) < 9:
        stop = StopRequest()
        codes.append(train_named(stop=stop, evaluation={"batch_size": 16}))
    assert codes == [75, 75, 75, 0]  # two batches of the first set, and one of each other
    for name, pair in SETS.items():
        assert summary_from_status(RUN)[f"test_loss_on_{name}"] == mse(pair)


def test_evaluate_restores_lost_scores(capsys):
    train_named()
    before = json.loads((RUN / "scores.json").read_text())
    (RUN / "scores.json").unlink()
    assert evaluate_command(RUN, [], as_json=False) == 0
    assert json.loads((RUN / "scores.json").read_text()) == before
    assert "test on nu_0_01" in capsys.readouterr().out


def test_the_sets_of_other_data_get_columns_of_their_own():
    train_named()
    assert evaluate_command(RUN, ["--data.shift", "7"], as_json=True) == 0
    runs = analysis.load(RUN).runs
    assert runs["test_loss_on_fine_on_shift_7"].item() == mse(grids.named_sets(7)["fine"])
    assert runs["test_loss_on_fine"].item() == mse(FINE)


def test_an_ensemble_is_scored_on_each_set():
    folders = [Path("runs/0"), Path("runs/1")]
    for seed, folder in enumerate(folders):
        train_named(folder, seed=seed)
    error = (errors(FINE, folders[0]) + errors(FINE, folders[1])) / 2
    assert structlearn.evaluate(folders)["test_loss_on_fine"] == pytest.approx(float(error.square().mean()), rel=1e-4)


@pytest.mark.parametrize(
    ("test", "first", "are_sets"),
    [
        (as_columns(VALID), as_columns(TRAIN), False),
        (as_columns(VALID), [{"input": 0, "labels": 0}], False),
        (as_columns(VALID), TRAIN, False),
        ({"pair": VALID}, {"pair": TRAIN}, False),
        ({"pair": VALID}, [{"pair": (0, 0)}], False),
        ({"fine": FINE}, as_columns(TRAIN), True),
        ({"fine": as_columns(FINE)}, as_columns(TRAIN), True),
        ({"fine": list(FINE)}, Pairs(TRAIN), True),
        ({"fine": FINE[0]}, TRAIN[0], True),
        ({"fine": FINE[0]}, Subset(TRAIN[0], range(9)), True),
    ],
)
def test_a_dict_in_the_form_of_the_training_samples_stays_one_split(test, first, are_sets):
    assert are_named_sets(test, first) == are_sets


def test_training_leaves_out_the_samples_of_every_set():
    sets = {"a": (TRAIN[0][:8], TRAIN[1][:8]), "b": (TRAIN[0][8:24], TRAIN[1][8:24])}
    train(sets)
    sizes = json.loads(analysis.load(RUN).sources["split_sizes"].item())
    assert sizes == {"train": 40, "valid": 16, "test": 0, "test/a": 8, "test/b": 16}


def test_a_set_loses_the_samples_that_the_weights_were_trained_on():
    train_named(Path("first"))
    new, model = fields(10, 16, 9), NAMED["model"] | {"weights": "first"}
    mixed = tuple(torch.cat([old[:4], more]) for old, more in zip(TRAIN, new, strict=True))
    assert train({"mixed": mixed}, train=fields(64, 16, 8), model=model)["test_loss_on_mixed"] == mse(new)


AUGMENTED = Pairs(TRAIN, noise=0.1)
FLAT = {"train": tuple(each[:, 0] for each in TRAIN), "valid": None, "model": grids.dense()}
UNSCALED = {"normalize": "none", "standardize_targets": False}
FLAT_FINE = tuple(each[:, 0] for each in FINE)


@pytest.mark.parametrize(
    ("test", "keys", "message"),
    [
        ({"a-b": FINE, "a.b": VALID}, {}, "'a-b' and 'a.b', whose columns would both end in _on_a_b"),
        ({"?": FINE}, {}, "a test set named '\\?'"),
        ({"fine": FINE, "none": (FINE[0][:0], FINE[1][:0])}, {}, "no samples for 'test/none'"),
        ({"fine": FINE, "old": TRAIN}, {}, "64 of the 64 training samples are also in 'test/old'"),
        ({"old": Stream(TRAIN)}, {"train": Stream(TRAIN)}, "training stream are held out in 'test/old'"),
        ({"cut": Subset(AUGMENTED, range(8))}, {"train": Subset(AUGMENTED, range(8, 64))}, "'test/cut' is cut from"),
        ({"fine": FINE}, {"model": grids.dense()}, r"'test/fine', with inputs of \(1, 32\).* do not suit the model"),
        (FINE, {"model": grids.dense()}, r"'test', with inputs of \(1, 32\).* do not suit the model"),
        ({"two": (FINE[0], FINE[1].repeat(1, 2, 1))}, {}, r"'test/two'.* the targets are \(8, 2, 32\)"),
        ({"last": tuple(each.mT for each in VALID)}, {}, "the same axes, in the same order"),
        (FLAT_FINE, FLAT | {"model": {"name": "mlp"}, "data": UNSCALED}, "do not suit the model"),
        (FLAT_FINE, FLAT | {"data": {"normalize": "channel"}}, "scaled by its own statistics"),
        (FLAT_FINE, FLAT | {"data": {"standardize_targets": True}}, r"by statistics of the shape \(16,\)"),
    ],
)
def test_a_set_that_cannot_be_scored_is_refused_before_the_training(test, keys, message):
    with pytest.raises(ConfigError, match=message):
        train(test, **keys)
    assert not is_resumable(RUN)


@pytest.mark.parametrize("form", [tuple, Pairs])
@pytest.mark.parametrize("points", [8, 32])
def test_a_test_split_evaluate_and_predict_take_another_grid(form, points):
    test, other = fields(20, points, 2), fields(7, points + 3, 5)
    summary = train(form(test), train=form(TRAIN), valid=form(VALID), metrics=["rmse"])
    assert summary["test_loss"] == mse(test)
    assert summary["test_rmse"] ** 2 == mse(test)
    assert structlearn.evaluate(RUN, form(other))["test_loss"] == mse(other)
    predicted = structlearn.predict(RUN, Pairs(other) if form is Pairs else other[0])["prediction"]
    torch.testing.assert_close(torch.from_numpy(predicted).float(), structlearn.load(RUN)(other[0]).detach())


def test_a_grid_without_an_axis_of_channels_may_have_another_size():
    model = nn.Sequential(nn.Unflatten(1, (1, -1)), grids.pointwise(), nn.Flatten())
    summary = train({"fine": FLAT_FINE}, **(FLAT | {"model": model}))
    assert summary["test_loss_on_fine"] == mse(FLAT_FINE)
    assert summary["test_rmse_on_fine"] == pytest.approx(float(errors(FLAT_FINE).square().mean(0).sqrt().mean()))


def test_evaluate_and_predict_say_that_the_model_takes_only_its_own_grid():
    train(fields(8, 16, 2), model=grids.dense())
    for use in (lambda: structlearn.evaluate(RUN, FINE), lambda: structlearn.predict(RUN, FINE[0])):
        with pytest.raises(ConfigError, match=r"shape \(1, 32\) where training had \(1, 16\), do not suit the model"):
            use()


def test_a_run_on_an_npz_file_takes_another_grid():
    for name, (inputs, targets) in {"own": fields(100, 16, 0), "fine": FINE}.items():
        np.savez(name, x=inputs.numpy(), y=targets.mean(2).numpy())
    model = nn.Sequential(grids.pointwise(), nn.AdaptiveAvgPool1d(1), nn.Flatten())
    data = {"name": "tabular", "root": "own.npz", "task": "regression", "validation": 0, "test": 0}
    structlearn.train(model=model, data=data, run_dir=str(RUN), epochs=1, progress="none")
    trained = fields(100, 16, 0)[0]
    scaled = (FINE[0] - trained.mean()) / trained.std(correction=0)
    outputs = structlearn.load(RUN)(scaled).detach()
    assert structlearn.evaluate(RUN, {"root": "fine.npz"})["test_loss"] == mse((scaled, FINE[1].mean(2)))
    assert structlearn.predict(RUN, "fine.npz")["prediction"] == pytest.approx(outputs[:, 0].numpy(), rel=1e-4)
