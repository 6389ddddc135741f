"""Runs that pass from one variant to another."""

import yaml

from structlearn.jobs.sweep.file.expansion import load_sweep
from structlearn.jobs.sweep.state.sweep_folder import list_runs


def test_a_variant_that_passes_on_some_runs_keeps_its_others(tmp_path) -> None:
    listed = {}
    for variants in ({"Old": [1, 2, 3]}, {"Old": [1], "New": [2]}):
        sweep = {"variants": {name: {"grid": {"epochs": epochs}} for name, epochs in variants.items()}}
        (tmp_path / "sweep.yaml").write_text(yaml.safe_dump({"run_dir": str(tmp_path / "runs"), "sweep": sweep}))
        listed, renamed = list_runs(listed, load_sweep(tmp_path / "sweep.yaml").runs)
    assert {run.values["epochs"]: run.names for run in listed.values()} == {1: ["Old"], 2: ["New"], 3: ["Old"]}
    assert not renamed
