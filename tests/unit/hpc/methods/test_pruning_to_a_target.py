"""Whole runs of the methods with a penalty: steered to a size, or warned that they will cut nothing."""

import importlib
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch

from structlearn import methods, prepare
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.methods.run_inputs import RunInputs
from structlearn.hpc.runtime.errors import ConfigError

PRUNING = {"name": "scalp", "target": {"parameters": 0.3}, "absorb": True}


@pytest.fixture(scope="module")
def runs():
    threads = torch.get_num_threads()
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(Path(__file__).parents[3] / "support")
        yield importlib.import_module("budget_runs")
    torch.set_num_threads(threads)


def test_a_run_records_its_strength_and_resumes_with_the_same_bits(runs, tmp_path):
    sections = {"pruning": PRUNING, "epochs": 3, "data": {"batch_size": 32, "validation": 0}}
    whole = runs.BudgetRun(tmp_path / "whole", **sections).train()
    whole.assert_within_budget()
    strengths = whole.engine.state.record.structure.arrays()["strength"].tolist()
    assert strengths[0] not in {0, 3e-3}
    assert strengths[1:] == [0, 0]
    runs.BudgetRun(tmp_path / "stopped", **sections).train(stop_after=21)
    resumed = runs.BudgetRun(tmp_path / "stopped", **sections).train()
    resumed.assert_same_bits(whole)
    assert resumed.engine.state.record.structure.arrays()["strength"].tolist() == strengths


def test_shrinking_weights_are_scored_with_their_own_statistics_and_train_the_same(runs, tmp_path, monkeypatch):
    sections = {
        "pruning": {"name": "norm", "target": {"parameters": 0.3, "until_step": 30}},
        "model": {"norm": "batch"},
        "data": {"batch_size": 32},
        "optimizer": {"lr": 0.1},
    }

    def train(name, factor=0.05):
        run = runs.BudgetRun(tmp_path / name, **sections)
        first = next(layer for layer in run.parts.model.modules() if isinstance(layer, torch.nn.Linear))

        def shrink(*_):  # in the first epoch's last step; under a BatchNorm, that leaves the function as it is
            if run.pruner.steps == 18:
                for parameter in first.parameters():
                    parameter.detach().mul_(factor)

        run.parts.optimizer.register_step_post_hook(shrink)
        return run.train()

    expected = train("unshrunk", 1.0).epochs["valid_accuracy"][0]
    fitted = train("fitted")
    monkeypatch.setattr(RunInputs, "statistics_under_penalty", lambda *_: nullcontext())
    stale = train("stale")
    assert stale.epochs["valid_accuracy"][0] < expected / 2
    assert fitted.epochs["valid_accuracy"][0] == pytest.approx(expected, abs=0.03)
    assert fitted.epochs["train_loss"] == stale.epochs["train_loss"]
    torch.testing.assert_close(fitted.answer.state_dict(), stale.answer.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("optimizer", "target", "warns"),
    [("alrao", {"parameters": 0.5}, True), ("alrao", None, False), ("alrao_adam", {"parameters": 0.5}, False)],
)
def test_scalp_warns_of_a_target_under_alrao(optimizer, target, warns, caplog):
    model = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.ReLU(), torch.nn.Linear(32, 3))
    chosen = getattr(methods, optimizer)(), methods.scalp(target=target)
    prepare(model, *chosen, example=torch.randn(4, 8), steps=100).optimizer()
    assert any("Alrao" in message and "scalp" in message for message in caplog.messages) == warns


def test_options_of_pruning_by_epochs_are_neither_derived_nor_accepted(tmp_path):
    given = {"run_dir": str(tmp_path), "epochs": 10, "evaluation": {"every_epochs": 2}}
    config = resolve_config(given | {"pruning": PRUNING})
    assert config.pruning.until_epoch is None
    check_config(config, 1, 1)
    with pytest.raises(ConfigError, match=r"pruning\.until_epoch: got 4 beside target"):
        check_config(resolve_config(given | {"pruning": PRUNING | {"until_epoch": 4}}), 1, 1)


def test_a_run_that_will_cut_nothing_says_so_once(runs, tmp_path):
    from auto_runs import Run

    run = Run(tmp_path, None, **runs.small(pruning={"name": "norm"}, epochs=6, data={"batch_size": 64})).train()
    assert run.said("no unit") == [
        (
            "no unit has been removed in 2 epochs, and at the present rate none will be by epoch 6. Name a size, as in "
            "pruning.target: {parameters: 0.25}, raise pruning.strength (now 0.001), or use the method budget"
        )
    ]
    assert "strength" not in run.engine.state.record.structure.arrays()
