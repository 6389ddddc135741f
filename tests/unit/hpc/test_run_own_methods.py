"""Custom pruning and regularizers in a run, with their series and captions."""

import importlib
import json
from pathlib import Path

import pytest
import torch

import structlearn
from structlearn import analysis
from structlearn.analysis import paper
from structlearn.analysis.exports.history import iter_histories
from structlearn.hpc.code_check import check_use
from structlearn.hpc.config.code_use import CodeUse
from structlearn.hpc.files.hardware_names import processor_name

TESTS = Path(__file__).parents[2]
EXAMPLES = TESTS.parent / "examples" / "methods"
COMMON = {
    "epochs": 3,
    "data": {"name": "digits", "train_size": 128, "batch_size": 16},
    "optimizer": {"name": "sgd", "lr": 0.05},
}
"""8 steps an epoch."""
BUDGET = {"name": "budget", "flops": 0.5, "until_step": 14}
BOTH = {
    "regularizers": [{"name": "l2_sp:L2SP"}],
    "pruning": BUDGET | {"criterion": "geometric_median:distance_to_others"},
}


@pytest.fixture(scope="module")
def run():
    threads = torch.get_num_threads()
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(TESTS / "support")
        patch.syspath_prepend(EXAMPLES)
        make = importlib.import_module("auto_runs").Run
        yield lambda folder, **sections: make(folder, **COMMON | sections)
    torch.set_num_threads(threads)


@pytest.fixture(scope="module")
def whole(run, tmp_path_factory):
    return run(tmp_path_factory.mktemp("whole"), **BOTH).train()


def test_the_examples_are_short():
    assert max(len(file.read_text().splitlines()) for file in EXAMPLES.glob("*.py")) <= 50


def test_the_filter_nearest_to_the_median_has_the_lowest_score(run):
    scores = importlib.import_module("geometric_median").distance_to_others(torch.tensor([[0.0, 0], [3, 4], [9, 12]]))
    assert scores.tolist() == pytest.approx([20 / 60, 15 / 60, 25 / 60])


def test_the_state_of_a_regularizer_follows_cuts_and_a_resume(run, whole, tmp_path):
    stopped = run(tmp_path, **BOTH)
    first, bias, second, last_bias = (weight.detach().clone() for weight in stopped.parts.model.parameters())
    assert stopped.train(stop_after=10).parts.training.plan
    run(tmp_path, **BOTH).train().assert_same_bits(whole)
    (kept,) = map(list, whole.parts.training.plan.keep.values())
    starts = torch.cat([first[kept].flatten(), bias[kept], second[:, kept].flatten(), last_bias])
    ends = torch.nn.utils.parameters_to_vector(whole.parts.model.parameters()).detach()
    assert len(kept) == 12
    assert whole.epochs["distance_from_start"][-1] == pytest.approx(float((ends - starts).norm()), rel=1e-5)


def test_a_run_records_its_hardware(whole):
    name = torch.cuda.get_device_name() if whole.parts.device.type == "cuda" else processor_name()
    assert name in analysis.load(whole.run_dir).sources["versions"][0]


def test_a_series_reaches_frames_loggers_and_figures_and_defaults_reach_captions(run, whole, tmp_path):
    records = analysis.load([whole.run_dir, run(tmp_path / "plain").train().run_dir])
    values = whole.epochs["distance_from_start"]
    assert records.epochs["distance_from_start"].dropna().tolist() == values
    logged = [point.values.get("epochs/distance_from_start") for one in iter_histories(records) for point in one.points]
    assert list(filter(None, logged)) == values
    assert paper.curves(records, curve="distance_from_start")["mean"].tolist() == values
    paper.table(records, tmp_path / "table.tex")
    caption = " ".join((tmp_path / "table.tex").read_text().split())
    assert "L2SP (strength=0.01)" in caption
    assert "(p=2)" in caption


@pytest.mark.parametrize("name", ["taylor", "active_share", "random", "Gradual"])
def test_custom_pruning_resumes_between_cuts_and_selects_a_pruned_model(run, tmp_path, name):
    pruning = {"name": "own_pruning:Gradual"} if name == "Gradual" else BUDGET | {"criterion": f"own_pruning:{name}"}
    sections = {"pruning": pruning, "answer": "best"}
    whole = run(tmp_path / "whole", **sections).train()
    run(tmp_path / "stopped", **sections).train(stop_after=11)
    run(tmp_path / "stopped", **sections).train().assert_same_bits(whole)
    assert len(next(whole.answer.parameters())) == 12
    assert whole.epochs["flops"][-1] == 2 * 12 * (64 + 10)


def test_the_built_in_random_criterion_resumes_between_cuts(run, tmp_path):
    pruning = BUDGET | {"criterion": "random"}
    whole = run(tmp_path / "whole", pruning=pruning).train()
    run(tmp_path / "stopped", pruning=pruning).train(stop_after=11)
    run(tmp_path / "stopped", pruning=pruning).train().assert_same_bits(whole)
    assert whole.epochs["flops"][-1] == 2 * 12 * (64 + 10)


def test_a_function_with_a_built_in_name_stays_the_users(run, tmp_path):
    widths = []

    def norm(weights):
        widths.append(len(weights))
        return weights.norm(dim=1)

    pruning = structlearn.methods.budget(flops=0.5, criterion=norm)
    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 24), torch.nn.ReLU(), torch.nn.Linear(24, 10))
    structlearn.train(run_dir=tmp_path, **COMMON, model=model, pruning=pruning)
    assert 24 in widths


def test_a_stopping_rule_gives_a_custom_pruner_the_phases_of_the_built_in_ones(run, tmp_path):
    def start(name, pruning):
        return run(tmp_path / name, pruning=pruning, epochs=40, answer="best", schedule={"name": "constant"})

    rule = {"patience": 1, "patience_from_epoch": 3}
    idle = {"name": "own_pruning:Gradual", "count": 0, "stopping_rule": rule}
    built_in = start("built-in", {"name": "norm", "strength": 0, "threshold": 0, "proximal": False, **rule}).train()
    start("custom", idle).train(stop_after=built_in.epochs["step"][-1] - 3)
    custom = start("custom", idle).train()
    assert custom.engine.state.progress.ended_by == "pruned"
    assert custom.epochs["lr"] == built_in.epochs["lr"]
    assert custom.epochs["lr"][-1] == pytest.approx(0.05 / 100)
    assert len(set(custom.epochs["importance"][-4:])) == 1  # its hooks rest in fine-tuning
    torch.testing.assert_close(custom.answer.state_dict(), built_in.answer.state_dict(), rtol=0, atol=0)


def test_a_series_never_replaces_a_column_and_bad_values_are_named_once(run, tmp_path):
    done = run(tmp_path, optimizer={"name": "own_pruning:Reporting", "lr": 0.01}).train()
    assert done.epochs["optimizer_lr"] == [7] * 3
    assert max(done.epochs["lr"]) <= 0.01
    assert len(done.said("'vector'")) == len(done.said("'a b'")) == 1
    assert done.epochs["a.b"] == [1] * 3


def test_a_cut_in_a_callback_is_counted_and_warned_of(run, tmp_path):
    done = run(tmp_path, callbacks=["own_pruning:CutInCallback"], epochs=2).train()
    assert done.epochs["flops"] == [2 * 3 * (64 + 10)] * 2
    assert len(done.said("callback")) == 1


def test_a_pruner_that_removes_nothing_is_warned_of(run, tmp_path):
    assert run(tmp_path, pruning={"name": "own_pruning:Gradual", "count": 0}, epochs=1).train().said("removed nothing")


def test_train_takes_a_function_and_objects(run, tmp_path):
    pruning = structlearn.methods.budget(flops=0.5, criterion=lambda weights: weights.norm(dim=1))
    regularizer = importlib.import_module("l2_sp").L2SP(strength=0.5)
    for name, method in {"function": pruning, "pruner": importlib.import_module("own_pruning").Gradual()}.items():
        sections = {"model": {"name": "mlp", "widths": [24]}, "pruning": method, "regularizers": [regularizer]}
        structlearn.train(run_dir=tmp_path / name, **COMMON, **sections)
        row = analysis.load(tmp_path / name).runs.iloc[0]
        assert row["flops"] == 2 * 12 * (64 + 10)
        assert json.loads(row["custom_methods"])["regularizers.0"] == {"name": "L2SP", "options": {"strength": 0.5}}


@pytest.mark.parametrize(
    ("key", "name", "options", "words"),
    [
        ("pruning", "Gradual", {"cont": 1}, "did you mean count"),
        ("pruning", "Reporting", {}, "CustomPruner"),
        ("pruning.criterion", "taylor", {"p": 1}, "'p'"),
        ("pruning.criterion", "Gradual", {}, "pruning.name"),
        ("regularizers.0", "Misspelled", {}, "did you mean loss"),
        ("callbacks.0", "MisspelledCallback", {}, "did you mean on_epoch_end"),
    ],
)
def test_submit_refuses_what_a_run_would(key, name, options, words):
    assert words in check_use(CodeUse(key, f"own_pruning:{name}", options)).problem
