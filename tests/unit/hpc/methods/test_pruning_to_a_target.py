"""Whole runs of the methods with a penalty: steered to a size, or warned that they will cut nothing."""

import importlib
from pathlib import Path

import pytest
import torch

from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.loading import resolve_config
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
