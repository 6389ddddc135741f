"""The FLOPs in a run's record, and runs with several sizes."""

import importlib
import json
import math
import random
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import structlearn
from structlearn import analysis
from structlearn.hpc.methods import size_counter
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.methods.size_counter import SizeCounter
from structlearn.hpc.reporting.final_table import build_sizes_table
from structlearn.hpc.reporting.json_summary import summarize_run
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs import cli
from structlearn.training import model_analysis

SIZES = [0.5, 0.25, 0.1]
FULL = 2 * 74 * 64
"""FLOPs of the uncut model: 64 inputs, 64 units and 10 outputs."""
COMMON = {
    "epochs": 3,
    "answer": "best",
    "optimizer": {"name": "sgd", "lr": 0.1},
    "schedule": {"name": "cosine"},
    "model": {"name": "mlp", "widths": [64], "dropout": 0.1},
    "data": {"name": "digits", "train_size": 640, "batch_size": 32},
    "pruning": {"name": "budget", "sizes": SIZES},
}
"""20 steps an epoch."""


@pytest.fixture(scope="module")
def run():
    threads = torch.get_num_threads()
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(Path(__file__).parents[2] / "support")
        make = importlib.import_module("auto_runs").Run
        yield lambda folder, **sections: make(folder, **COMMON | sections)
    torch.set_num_threads(threads)


@pytest.fixture(scope="module")
def whole(run, tmp_path_factory):
    return run(tmp_path_factory.mktemp("sizes")).train()


@pytest.fixture
def command_line(monkeypatch):
    def call(*words):
        monkeypatch.setattr("sys.argv", ["structlearn", *words])
        with pytest.raises(SystemExit) as ended:
            cli.main()
        return ended.value.code or 0

    return call


def summary_of(trained):
    return json.loads(json.dumps(summarize_run(trained.parts, trained.engine.state, "done")))


def matrix_flops(state):
    return sum(2 * each.numel() for each in state.values() if each.dim() == 2)


def test_a_run_without_pruning_counts_once_and_records_its_flops(run, tmp_path, monkeypatch):
    counts, count = [], model_analysis.flops_by_module
    monkeypatch.setattr(model_analysis, "flops_by_module", lambda *given: counts.append(1) or count(*given))
    trained = run(tmp_path, pruning={"name": "none"}).train()
    summary, records = summary_of(trained), analysis.load(tmp_path)
    assert (summary["flops"], len(counts), "sizes" in summary) == (FULL, 1, False)
    assert records.epochs["flops"].tolist() == [FULL] * 3
    assert records.runs["flops"].tolist() == [FULL]
    with pytest.raises(ConfigError, match=r"no pruning\.sizes"):
        structlearn.predict(tmp_path, size=0.5)


class Restless(nn.Linear):
    """Changes itself and draws from all generators, also in evaluation."""

    calls = 0

    def forward(self, x):
        self.calls += 1
        self.weight.data += random.random() + np.random.rand() + torch.rand(())  # noqa: NPY002
        return super().forward(x.add_(1))


@pytest.mark.parametrize("limit", [0, 10**9], ids=["meta", "copy"])
def test_counting_changes_neither_the_model_its_hooks_the_example_nor_a_generator(limit, monkeypatch):
    monkeypatch.setattr(size_counter, "MAX_COPIED_PARAMETERS", limit)
    model, example, heard = nn.Sequential(Restless(3, 5), nn.BatchNorm1d(5)), torch.zeros(2, 3), []
    model[0].register_forward_hook(lambda *_: heard.append(1))

    def state():
        tensors = (*model.state_dict().values(), example, torch.get_rng_state())
        return [each.tolist() for each in tensors], random.getstate(), np.random.get_state()[2]  # noqa: NPY002

    before, counter = state(), SizeCounter(model, example)
    assert counter.size(0) == counter.size(1) == {"parameters": 30, "flops": 30}
    assert (state(), heard, model[0].calls, model.training) == (before, [], 0, True)


def test_flops_that_cannot_be_counted_are_unknown():
    assert math.isnan(SizeCounter(nn.Linear(3, 5), torch.zeros(2, 4)).flops(0))
    assert math.isnan(SizeCounter(nn.LazyLinear(5), None).flops(0))


def test_each_size_has_the_whole_schedule_and_its_best_model(whole):
    epochs, summary = whole.epochs, summary_of(whole)
    assert epochs["lr"][0] > epochs["lr"][2]
    assert epochs["lr"] == epochs["lr"][:3] * 3
    assert [each["size"] for each in summary["sizes"]] == SIZES
    for level, each in enumerate(summary["sizes"]):
        assert SIZES[level] * FULL - 2 * 74 < each["flops"] <= SIZES[level] * FULL
        assert 3 * level < each["answer_epoch"] <= 3 * level + 3
        assert each["valid_accuracy"] == max(epochs["valid_accuracy"][3 * level : 3 * level + 3]) > 0.7
    last = {key: value for key, value in summary["sizes"][-1].items() if key not in {"size", "answer_epoch"}}
    assert last.items() <= summary.items()
    assert build_sizes_table(summary).row_count == 3


def test_commands_use_the_model_of_a_size(whole, command_line, tmp_path, capsys):
    middle, folder = summary_of(whole)["sizes"][1], str(whole.run_dir)
    assert structlearn.evaluate(folder, size=0.25)["test_loss"] == pytest.approx(middle["test_loss"])
    for command, out in (("export", "model.safetensors"), ("predict", "classes.npz")):
        assert command_line(command, folder, "--size", "25%", "--out", str(tmp_path / out)) == 0
    assert matrix_flops(load_file(tmp_path / "model.safetensors")) == middle["flops"]
    with np.load(tmp_path / "classes.npz") as found:
        assert (found["class"] == found["target"]).mean() == pytest.approx(middle["test_accuracy"])
    assert not (whole.run_dir / "inference.json").exists()  # it is for the last size
    assert matrix_flops(whole.answer.state_dict()) <= 0.1 * FULL
    assert command_line("evaluate", folder, "--size", "0.3") == 2
    assert "give one of 0.5, 0.25, 0.1" in capsys.readouterr().err


def test_the_report_has_each_size_as_a_point(whole, command_line, tmp_path):
    out = tmp_path / "report"
    assert command_line("report", str(whole.run_dir), "--out", str(out), "--figure", "pareto_flops") == 0
    (table,) = out.rglob("pareto_flops.csv")
    points = np.genfromtxt(table, delimiter=",", names=True)
    for name in ("flops", "valid_accuracy", "test_accuracy"):
        assert points[name].tolist() == pytest.approx([each[name] for each in summary_of(whole)["sizes"]])


def test_stops_within_and_between_sizes_change_no_bit(whole, run, tmp_path):
    for step in (60, 67, 119, None):
        broken = run(tmp_path).train(stop_after=step)
    broken.assert_same_bits(whole)
    for size in SIZES:
        models = [load_finished_run(each, size=size).model.state_dict() for each in (tmp_path, whole.run_dir)]
        torch.testing.assert_close(*models, rtol=0, atol=0)


@pytest.mark.parametrize(("step", "has_model"), [(15, True), (2, False)])
def test_a_run_that_a_callback_ends_in_the_last_epoch_of_a_size_resumes(run, step, has_model, tmp_path):
    run(tmp_path, epochs=1, callbacks=[{"name": "counting:Stop", "step": step}]).train()
    sizes = summary_of(run(tmp_path, epochs=1).train())["sizes"]
    assert [each["size"] for each in sizes] == SIZES[0 if has_model else 1 :]
    for each in sizes:
        exported = load_finished_run(tmp_path, size=each["size"]).model
        assert matrix_flops(exported.state_dict()) == each["flops"] <= each["size"] * FULL
    if not has_model:
        with pytest.raises(RunError, match=r"before it reached the size 0\.5"):
            load_finished_run(tmp_path, size=0.5)


def test_early_stopping_skips_no_size_and_the_last_models_can_be_kept(run, tmp_path):
    trained = run(tmp_path, epochs=4, answer="last", early_stopping={"patience": 1, "min_delta": 100.0}).train()
    summary = summary_of(trained)
    assert (summary["ended_by"], [each["answer_epoch"] for each in summary["sizes"]]) == ("early_stopping", [4, 8, 11])
    assert structlearn.evaluate(tmp_path, size=0.5)["test_loss"] == pytest.approx(trained.epochs["test_loss"][3])


def test_an_epoch_before_the_cuts_of_a_size_is_never_its_model(run, tmp_path):
    sections = {
        "epochs": 12,
        "data": COMMON["data"] | {"train_size": 32},
        "pruning": {"name": "budget", "sizes": ["4K", "1K"]},
    }
    first, second = summary_of(run(tmp_path, **sections).train())["sizes"]
    assert (first["size"], second["size"]) == ("4K", "1K")
    assert second["flops"] <= 1000 < first["flops"] <= 4000
    assert analysis.load(tmp_path).pruning["phase"].tolist()[11:13] == ["fine_tuning", "pruning"]
