"""The migrations of a sweep's small files: its list, its log, its defaults, and the states of halving and TPE."""

import json

import pytest

from structlearn.jobs.sweep.search.halving.state import HalvingState
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from structlearn.migrations.defaults_json import infer_defaults
from structlearn.migrations.halving_json import upgrade_halving
from structlearn.migrations.runs_json import upgrade_run_entry
from structlearn.migrations.search_json import upgrade_search
from structlearn.migrations.submissions_log import upgrade_submissions


def test_the_flags_of_halving_in_version_0_4_become_states(tmp_path):
    folder, flags = SweepFolder(tmp_path), {"a": (True, False), "b": (False, True), "c": (False, False)}
    trials = [{"id": run, "setting": run, "epochs": 9, "done": done, "out": out} for run, (done, out) in flags.items()]
    folder.metadata.mkdir()
    folder.halving_file.write_text(json.dumps({"rule": {}, "parallel": {}, "trials": trials}))
    assert [trial.state for trial in HalvingState.read(folder).trials.values()] == ["done", "failed", "open"]


def test_the_results_of_finished_scripts_are_read_again():
    values = {"script": True, "results": {"a": ["done", 3, 0.1], "b": ["failed", 0, None]}}
    read_result = {"a": ["done", 3, 0.9]}.get
    assert upgrade_search(values, read_result)["results"] == {"a": ["done", 3, 0.9], "b": ["failed", 0, None]}
    assert upgrade_search(values | {"follows_answer": True}, read_result)["results"] == values["results"]
    assert upgrade_halving({"rule": {"mode": "max"}, "trials": [{"done": True}]})["trials"][0]["unread"]


def test_an_entry_without_values_gets_those_of_its_label():
    entry = upgrade_run_entry({"label": "A b lr=0.1 seed=2", "variant": {"name": "A b", "stage": "replaced"}})
    assert (entry["values"], entry["obsolete"]) == (None, True)
    assert (entry["label_variant"], entry["label_values"]) == ("A b", {"lr": "0.1", "seed": "2"})


@pytest.mark.parametrize("has_script", [False, True])
def test_a_submission_gets_its_folder_from_its_job_script(tmp_path, has_script):
    if has_script:
        (tmp_path / "7_submission.sh").write_text("#SBATCH --output=/first/sweep/logs/%A_%a.out\n")
    lines = [{"cluster": "slurm", "jobs": {"7_0": ["a"]}}, {"cluster": "slurm", "jobs": {}, "sweep_dir": "/second"}]
    places = [line["sweep_dir"] for line in upgrade_submissions(lines, tmp_path, "/present")]
    assert places == ["/first" if has_script else "/present", "/second"]


def test_each_run_gets_the_defaults_under_which_it_has_a_folder():
    def list_runs(number):
        return [(f"{label}{number}", label) for label in "abcd"]

    assert infer_defaults(list_runs, {"a1", "b1"}, 3) == (1, True, [(1, 0), (1, 1), (1, 2), (1, 3)])
    assert infer_defaults(list_runs, {"a1", "b1", "c2"}, 3) == (1, False, [(1, 0), (1, 1), (2, 2), (1, 3)])
