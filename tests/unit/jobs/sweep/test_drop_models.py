"""Trials without models, `--only` of `clean` and `evaluate`, and what `status --disk` counts."""

import json
import shutil
import zlib

import pytest

from structlearn.hpc.run_folder import is_resumable, try_lock_folder
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.commands.clean import clean_sweep
from structlearn.jobs.commands.evaluate import _select_runs_with_models
from structlearn.jobs.commands.status import print_status
from structlearn.jobs.ranks.job_controller import JobController
from structlearn.jobs.scripts.launch_file import LAUNCH_FILE
from structlearn.jobs.sweep.planning.drop_models import drop_trial_models
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.state.attempts import CANCELLED, WITH_SWEEP, append_mark
from tests.support.study_lab import RATES, Lab, seeds_of

DROP = {"keep_models": False}


def add_models(run_dir):
    manifest = {"files": {"shared.h5": {"size": 1000, "tensors": {}}}}
    checksum = zlib.crc32(json.dumps(manifest, sort_keys=True).encode())
    for epoch in (1, 2):
        checkpoint = run_dir / "checkpoints" / f"step-{epoch:09d}-epoch-{epoch:05d}"
        checkpoint.mkdir(parents=True, exist_ok=True)
        (checkpoint / "shared.h5").write_bytes(bytes(1000))
        (checkpoint / "manifest.json").write_text(json.dumps({"crc32": checksum, "manifest": manifest}))
    (run_dir / "samples.npz").write_bytes(bytes(100))


class ModelLab(Lab):
    def _train(self, run_dir, rung):
        add_models(run_dir)
        super()._train(run_dir, rung)

    def run_dirs(self, stage):
        return [self.folder.run_dir(run.id) for run in self.folder.runs().values() if run.variant.stage == stage]

    def models(self):
        """Return the numbers of trials and of final runs that have a model."""
        return tuple(sum(map(is_resumable, self.run_dirs(stage))) for stage in ("tuning", "final"))

    def clean(self, capsys, *only, everything=True, dry_run=False):
        capsys.readouterr()
        assert clean_sweep(self.folder.path, everything=everything, dry_run=dry_run, as_json=True, only=only) == 0
        return json.loads(capsys.readouterr().out)


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return ModelLab(tmp_path, monkeypatch)


@pytest.mark.parametrize(("tuning", "left"), [({}, 3), (DROP, 0)])
def test_only_the_key_lets_trials_drop_their_models_and_nothing_trains_again(lab, tuning, left):
    lab.send(tuning=tuning)
    lab.finish()
    assert JobController(lab.run_dirs("tuning")[:1], lambda _: ["false"], "job0")() == 0
    assert lab.models() == (left, 2)
    assert sum((run_dir / "samples.npz").exists() for run_dir in lab.run_dirs("tuning")) == left
    lab.send(tuning=tuning)
    assert lab.finish() == {"done": 5}
    assert (lab.runs(), set(lab.starts.values())) == (seeds_of(0.1), {1})


def test_a_key_that_was_set_later_makes_room_before_the_next_run_starts(lab):
    lab.send()
    while not lab.run_dirs("final"):
        lab.step()
    lab.send(tuning=DROP)
    assert lab.models()[0] == 3

    def launch(_):
        raise SystemExit(f"{lab.models()[0]} trials have a model")

    with pytest.raises(SystemExit, match=r"^0 trials"):
        JobController(lab.run_dirs("final")[-1:], launch, "job0")()


def test_a_trial_that_is_another_row_keeps_its_model(lab, capsys):
    fixed = {"optimizer.lr": 1, "seed": 1_000_000}
    lab.send(tuning=DROP, others={"Fixed": fixed}, seeds=None)
    lab.finish()
    drop_trial_models(lab.folder)
    lab.clean(capsys, "stage=tuning")
    (shared,) = [run for run in lab.folder.runs().values() if "Fixed" in run.names]
    assert shared.names == ["SGD", "Fixed"]
    assert is_resumable(lab.folder.run_dir(shared.id))


def test_cancelled_and_obsolete_trials_drop_theirs_but_not_those_that_will_resume(lab):
    lab.send(tuning=DROP, rates=[*RATES, 10])
    cancelled, interrupted, in_use, obsolete = trials = lab.run_dirs("tuning")
    for run_dir in trials:
        add_models(run_dir)
    lab.send(tuning=DROP)
    append_mark(cancelled, CANCELLED)
    append_mark(interrupted, CANCELLED, WITH_SWEEP)
    append_mark(in_use, CANCELLED)
    with try_lock_folder(in_use):
        drop_trial_models(lab.folder)
    assert [run_dir for run_dir in trials if not is_resumable(run_dir)] == [cancelled, obsolete]


@pytest.mark.parametrize("removals", range(3))
def test_the_next_job_completes_a_drop_that_was_killed(lab, monkeypatch, removals):
    lab.send()
    lab.finish()
    lab.send(tuning=DROP)
    remove, calls = shutil.rmtree, iter(range(9))

    def remove_or_die(path):
        if next(calls) == removals:
            raise KeyboardInterrupt
        remove(path)

    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", remove_or_die)
        with pytest.raises(KeyboardInterrupt):
            drop_trial_models(lab.folder)
    assert lab.finish() == {"done": 5}
    drop_trial_models(lab.folder)
    assert not any((run_dir / "checkpoints").exists() for run_dir in lab.run_dirs("tuning"))


def test_a_script_keeps_its_own_files(lab):
    lab.send()
    lab.finish()
    lab.send(tuning=DROP)
    run_dir = lab.run_dirs("tuning")[0]
    for name in (LAUNCH_FILE, "checkpoints/best.pt"):
        (run_dir / name).touch()
    drop_trial_models(lab.folder)
    assert [path.name for path in (run_dir / "checkpoints").iterdir()] == ["best.pt"]
    assert (run_dir / "samples.npz").exists()


def test_a_script_keeps_its_own_files_after_a_purge_of_its_launch_file(lab):
    lab.send(tuning=DROP)
    lab.finish()
    study, run_dir = Study.read(lab.folder), lab.run_dirs("tuning")[0]
    study.files = [file._replace(script=True) for file in study.files]
    study.save()
    add_models(run_dir)
    drop_trial_models(lab.folder)
    assert not is_resumable(run_dir)
    assert (run_dir / "samples.npz").exists()


@pytest.mark.parametrize("by_job", [True, False])
def test_a_configured_trial_keeps_the_files_of_its_user(lab, capsys, by_job):
    lab.send()
    lab.finish()
    lab.send(tuning=DROP)
    run_dir = lab.run_dirs("tuning")[0]
    (run_dir / "masks").mkdir()
    mine = {run_dir / "checkpoints/ema.pt", run_dir / "masks/predicted.png"}
    for path in (*mine, run_dir / "masks/level-00.safetensors", run_dir / "checkpoints/0123456789ab.yaml"):
        path.touch()
    if by_job:
        drop_trial_models(lab.folder)
    else:
        lab.clean(capsys)
    assert {*run_dir.glob("checkpoints/*"), *run_dir.glob("masks/*")} == mine


def test_a_model_that_the_file_names_by_its_path_stays_until_the_sweep_ends(lab, capsys):
    lab.send()
    lab.finish()
    trial, final = lab.run_dirs("tuning")[0], lab.run_dirs("final")[0]
    lab.send(tuning=DROP, others={"A": {"model.weights": str(trial)}, "B": {"model.weights": f"{final}/"}})
    drop_trial_models(lab.folder)
    lab.clean(capsys)
    assert (lab.models(), is_resumable(trial), is_resumable(final)) == ((1, 1), True, True)
    lab.finish()
    lab.clean(capsys)
    assert lab.models() == (0, 0)


def test_clean_keeps_the_source_of_a_needed_model_that_is_gone(lab, capsys):
    chain = {"Second": {"model.weights": {"variant": "SGD"}}, "Third": {"model.weights": {"variant": "Second"}}}
    lab.send(others=chain, seeds=1)
    while len(lab.runs()) < 2 or len(lab.run_dirs("final")) < 3:
        lab.step()
    first, second, _ = lab.run_dirs("final")
    shutil.rmtree(second / "checkpoints")
    lab.clean(capsys)
    assert is_resumable(first)


def test_clean_removes_no_last_checkpoint_while_the_plan_is_lost(lab, capsys):
    lab.send()
    lab.finish()
    lab.folder.tuning_file.unlink()
    with pytest.raises(ConfigError, match="submit"):
        lab.clean(capsys)
    assert lab.clean(capsys, everything=False)["bytes"]
    assert lab.models() == (3, 2)


def test_a_trial_without_its_model_can_become_a_source(lab, capsys):
    lab.send(tuning=DROP, seeds=None)
    lab.finish()
    fixed = {"optimizer.lr": 1, "seed": 1_000_000}
    later = {"model.weights": {"variant": "Fixed"}, "tune": {"optimizer.lr": [0.1, 1]}}
    lab.send(tuning=DROP, others={"Fixed": fixed, "Later": later}, seeds=None)
    (source,) = [lab.folder.run_dir(run.id) for run in lab.folder.runs().values() if "Fixed" in run.names]
    while not is_resumable(source):
        lab.step()
    lab.clean(capsys)
    assert is_resumable(source)
    assert lab.finish() == {"done": 7}


def test_a_plain_clean_applies_a_key_that_was_set_later(lab, capsys):
    lab.send()
    lab.finish()
    lab.send(tuning=DROP)
    before = sum(path.stat().st_size for path in lab.folder.path.rglob("*") if path.is_file())
    promised = lab.clean(capsys, everything=False, dry_run=True)["bytes"]
    assert lab.clean(capsys, everything=False)["bytes"] == promised
    assert sum(path.stat().st_size for path in lab.folder.path.rglob("*") if path.is_file()) == before - promised
    assert lab.models() == (0, 2)


@pytest.mark.parametrize(
    ("only", "left"),
    [(["stage=tuning"], (0, 2)), (["lr>0.05", "stage!=final"], (1, 2)), (["variant=S*", "seed=1"], (3, 1))],
)
def test_clean_takes_only_the_selected_runs(lab, capsys, only, left):
    lab.send()
    lab.finish()
    lab.clean(capsys, *only)
    assert lab.models() == left


@pytest.mark.parametrize("only", [["stage=tunig"], ["colour=red"], ["stage"], ["stage=final", "lr=1"]])
def test_a_condition_that_selects_nothing_is_refused(lab, capsys, only):
    lab.send()
    lab.finish()
    with pytest.raises(ConfigError, match="--only"):
        lab.clean(capsys, *only)
    assert lab.models() == (3, 2)


def test_clean_keeps_the_models_that_others_have_yet_to_start_from(lab, capsys):
    lab.send(others={"Later": {"model.weights": {"variant": "SGD"}, "optimizer.lr": 0.5}})
    while len(lab.runs()) < 2:
        lab.step()
    kept = [run for run in lab.clean(capsys)["runs"] if run["kept"]]
    assert [bool(run["needed"]) for run in kept] == [True, True]
    assert lab.finish() == {"done": 7}
    lab.clean(capsys)
    assert lab.models() == (0, 0)


def test_evaluate_selects_runs_and_leaves_out_trials_without_models(lab):
    lab.send()
    lab.finish()
    lab.send(tuning=DROP)
    assert len(_select_runs_with_models(lab.folder, ["stage=tuning"])) == 3
    drop_trial_models(lab.folder)
    assert [run.variant.stage for run in _select_runs_with_models(lab.folder, [])] == ["final"] * 2
    with pytest.raises(RunError, match="keep_models"):
        _select_runs_with_models(lab.folder, ["stage=tuning"])


def test_evaluate_leaves_out_the_trials_that_clean_has_emptied(lab, capsys):
    lab.send()
    lab.finish()
    lab.clean(capsys, "stage=tuning")
    assert [run.variant.stage for run in _select_runs_with_models(lab.folder, [])] == ["final"] * 2


def test_a_run_is_not_selected_by_a_value_that_was_purged(lab, capsys):
    lab.send()
    lab.finish()
    (lab.run_dirs("final")[0] / "config.yaml").unlink()
    with pytest.raises(ConfigError, match="--only"):
        lab.clean(capsys, "optimizer!=sgd")
    lab.clean(capsys, "stage=final")
    assert lab.models() == (3, 0)


def test_status_counts_each_file_of_the_folder_once(lab, capsys):
    lab.send()
    lab.finish()
    (lab.folder.path / "notes.txt").write_text("mine")
    entries = list(lab.folder.path.rglob("*"))
    old, new = sorted((lab.run_dirs("final")[0] / "checkpoints").iterdir())
    (old / "link.h5").hardlink_to(new / "shared.h5")
    capsys.readouterr()
    print_status(lab.folder.path, everything=False, as_json=True, disk=True)
    rows = {(row["stage"], row["kind"]): row for row in json.loads(capsys.readouterr().out)["disk"]}
    assert sum(row["files"] for row in rows.values()) == len(entries)
    assert sum(row["bytes"] for row in rows.values()) == sum(path.stat().st_size for path in entries if path.is_file())
    assert rows["tuning", "checkpoints"]["bytes"] == 1.5 * rows["final", "checkpoints"]["bytes"]
    assert rows["unlisted", "other"]["bytes"] == 4
    assert "disk" not in lab.status(capsys, as_json=True)
