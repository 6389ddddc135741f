"""Planning writes nothing, a finished study costs few writes, and the folders of version 0.4 keep their runs."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.sweeps.resubmit import finish_study
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import hash_identity
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.file.expansion import load_sweep
from structlearn.jobs.sweep.state import selection_rule
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from tests.support.histories.scenarios import edit, end_all, scenario
from tests.support.histories.study import FILE, Rule, StudyFile, Variant

SHARING = (Variant("A", "a", (4, 1)), Variant("B", "a", (4, 2)))


def files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("is_configured", [False, True], ids=["script", "configured"])
def test_a_dry_run_writes_nothing_and_reads_the_results_under_the_new_rule(is_configured):
    file = StudyFile(variants=(Variant("A", "a", (1, 2, 3, 4, 5, 6)),), is_configured=is_configured)
    changed = StudyFile(variants=file.variants, is_configured=is_configured, rule=Rule("valid_acc", "last"))
    with scenario(file) as world:
        end_all(world)
        before = files(world.project.folder)
        (world.project.path / FILE).write_text(changed.text())
        code, output = world.command("submit", FILE, "--cluster", "slurm", "--dry-run")
        assert (code, files(world.project.folder)) == (0, before)
        earlier = set(SweepFolder(world.project.folder).runs())
        world.submit(changed)
        (added,) = set(SweepFolder(world.project.folder).runs()) - earlier
        assert added in output, "another trial wins"


def test_a_submission_with_nothing_to_do_writes_as_much_for_a_larger_study(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("os.fsync", lambda _: None)
    counts = []
    for points in (1, 2):
        file = tmp_path / str(points) / "study.yaml"
        file.parent.mkdir()
        runs, folder = finish_study(file, points), file.with_name("runs")
        submit_sweep(file, [], "debug", dry_run=False, as_json=True)  # it stores the code
        before = {path: path.stat().st_ino for path in files(folder)}
        capsys.readouterr()
        submit_sweep(file, [], "debug", dry_run=False, as_json=True)
        about = json.loads(capsys.readouterr().out)
        assert (about["runs"], about["before"], about["submitted"]) == (runs, {"done": runs}, 0)
        written = [path for path in files(folder) if before.get(path) != path.stat().st_ino]
        assert all(folder / "sweep" in path.parents for path in written)
        counts.append(len(files(folder)) - len(before))
    assert counts == [0, 0]


@pytest.mark.parametrize("is_configured", [False, True], ids=["script", "configured"])
def test_the_second_run_that_version_0_4_gave_a_shared_value_stays_with_its_variant(is_configured):
    file = StudyFile(variants=SHARING, is_configured=is_configured)
    with scenario(file) as world:
        end_all(world)
        folder = world.project.folder
        listed = json.loads((folder / "sweep/runs.json").read_text())["runs"]
        shared = next(run for run, entry in listed.items() if "shared_with" in entry and "seed=0" not in entry["label"])
        salted = hash_identity({"salt": shared})
        shutil.copytree(folder / shared, folder / salted)
        listed[salted] = listed[shared] | listed[shared].pop("shared_with")[0]
        listed[salted].pop("shared_with", None)
        for entry in listed.values():
            for key in ("training", "file", "values"):
                del entry[key]
        Path(folder, "sweep/runs.json").write_text(json.dumps({"runs": listed}))
        for names in ("AB", "BA"):
            world.submit(file if names == "AB" else file.with_swapped_names("A", "B"))
            runs = SweepFolder(folder).runs()
            assert [runs[run].names for run in (shared, salted)] == [[name] for name in names]
            assert not world.cluster.jobs
        shutil.rmtree(folder / salted)
        SweepFolder(folder).remove_runs([salted])
        world.submit(file)


def test_of_two_finished_folders_the_wanted_one_stays_when_a_metric_is_added():
    file = StudyFile(variants=(Variant("A", "a", (4,), is_tuned=False),), is_configured=True)
    with scenario(file) as world:
        end_all(world)
        folder = SweepFolder(world.project.folder)
        (run,) = folder.runs().values()
        earlier = replace(run, id="0" * 11 + "1").without_rows(["A"])  # as version 0.4 left the original of a copy
        shutil.copytree(folder.run_dir(run.id), folder.run_dir(earlier.id))
        folder.save_runs({earlier.id: earlier, run.id: run}, [earlier.id])
        edit(world, metrics=("f1",))
        assert [each.id for each in folder.runs().values() if not each.obsolete] == [run.id]


def test_an_unchanged_file_takes_back_the_rule_of_a_submission_that_was_killed():
    file = StudyFile(variants=(Variant("A", "a", (4,)),))
    with scenario(file) as world:
        end_all(world)
        folder = SweepFolder(world.project.folder)
        (final,) = (run for run in folder.runs().values() if not run.is_trial)
        selection_rule.request_rule(replace(final.training.rule, answer="last"), folder.run_dir(final.id))
        world.submit(file)
        assert selection_rule.read_request(folder.run_dir(final.id)) == final.training.rule


def test_an_unchanged_file_requests_a_rule_again_that_could_not_be_written(monkeypatch):
    file = StudyFile(variants=(Variant("A", "a", (4,)),))
    with scenario(file) as world:
        end_all(world)
        folder, request = SweepFolder(world.project.folder), selection_rule.request_rule
        (final,) = (run.id for run in folder.runs().values() if not run.is_trial)
        with monkeypatch.context() as patched:
            patched.setattr(selection_rule, "request_rule", lambda rule, run: run.name != final and request(rule, run))
            edit(world, rule=Rule(answer="last"))
        edit(world)
        assert selection_rule.read_request(folder.run_dir(final)).answer == "last"


@pytest.mark.parametrize("steered", [{"early_stopping": {"patience": 2}}, {"schedule": {"name": "plateau"}}])
def test_a_begun_run_keeps_the_monitor_under_which_its_patience_was_counted(steered, tmp_path):
    file = tmp_path / "sweep.yaml"
    for monitor in (None, "valid_loss"):
        file.write_text(json.dumps(steered | {"run_dir": str(tmp_path / "runs"), "monitor": monitor}))
        (run,) = load_sweep(file).runs
        run.in_folder("begun", run.training).freeze()
        (tmp_path / "runs/begun/record.h5").touch()
    assert load_frozen_config(tmp_path / "runs/begun").monitor is None
