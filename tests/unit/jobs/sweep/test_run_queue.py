"""Halving under all commands. Jobs use the real run queue, but training only writes a record and a status."""

import itertools
import json
import random
import shutil
from collections import Counter
from pathlib import Path

import h5py
import pytest

from structlearn.hpc.config import yaml_io
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.errors import EXIT_STOPPED, ConfigError
from structlearn.jobs.clusters.backends import BACKENDS, query_run_states
from structlearn.jobs.commands.cancel import cancel_sweep
from structlearn.jobs.commands.promote import submit_promoted
from structlearn.jobs.commands.retry import retry_runs
from structlearn.jobs.commands.status import print_status
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.ranks.job_controller import JobController
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.planning.run_queue import RunQueue
from structlearn.jobs.sweep.search.halving.state import HalvingState
from structlearn.jobs.sweep.state.attempts import (
    CONFIG_ERROR_CODE,
    Attempt,
    append_attempt,
    needs_manual_retry,
    read_attempts,
)
from structlearn.jobs.sweep.state.run_states import count_states, newest_jobs
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

RATES = [0.9, 0.8, 0.7, 0.6, 0.5, 0.4, 0.3, 0.2, 0.1]
HALVED = [9, 3, 3, 1, 1, 1, 1, 1, 1]


class KilledError(Exception):
    """A job dies."""


class Lab:
    """A cluster whose jobs move when a test says so. A run's accuracy is its learning rate."""

    def __init__(self, path: Path) -> None:
        self.file, self.folder = path / "sweep.yaml", SweepFolder(path / "runs")
        self.jobs, self.numbers, self.trained, self.failing, self.busy = {}, itertools.count(), Counter(), set(), {}

    def submit(self, jobs, resources, *_):
        names = [f"job{next(self.numbers)}" for _ in jobs]
        self.jobs |= {name: self._job(name, run_dirs, resources) for name, run_dirs in zip(names, jobs, strict=True)}
        yield names

    def job_states(self, names, _):
        return dict.fromkeys(self.jobs.keys() & names, "running")

    def pending_reasons(self, _):
        return {}

    def preview(self, *_):
        return ""

    def cancel(self, names) -> None:
        for name in names:
            self.jobs.pop(name, None)

    def _job(self, name, run_dirs, resources):
        def mine(run_dir):
            return newest_jobs(self.folder.submissions())[run_dir.name][1] == name

        for run_dir, rung in RunQueue(run_dirs, "local", name, resources, mine)():
            assert self.folder.runs()[run_dir.name].resources == resources
            if mine(run_dir):
                assert self.busy.get(run_dir) not in self.jobs, "two jobs train one run"
                self.busy[run_dir] = name
                yield
                if not needs_manual_retry(read_attempts(run_dir)):
                    self._train(run_dir, rung or 9)
                del self.busy[run_dir]
                yield

    def _train(self, run_dir, until) -> None:
        rate = float(self.folder.runs()[run_dir.name].label.split()[0].removeprefix("lr="))
        if rate in self.failing:
            (run_dir / "status.json").write_text(json.dumps(read_status(run_dir) | {"state": "failed", "ended_by": ""}))
            append_attempt(run_dir, Attempt("job", 0, 0, CONFIG_ERROR_CODE, "failed"))
            return
        assert until > read_status(run_dir).get("epoch", 0), "a start for nothing"
        self.trained[run_dir.name] += 1
        with h5py.File(run_dir / "record.h5", "w") as file:
            file["epochs/epoch"] = range(1, until + 1)
            file["epochs/valid_accuracy"] = file["epochs/valid_loss"] = [rate] * until
        how = {"state": "done", "ended_by": "epochs"} if until == 9 else {"state": "stopped", "ended_by": "rung"}
        (run_dir / "status.json").write_text(json.dumps(how | {"epoch": until, "epochs": 9}))

    def send(self, *overrides, rates=RATES, dry_run=False, **sweep) -> None:
        sweep = {"grid": {"optimizer.lr": rates}, "halving": {}} | sweep
        values = {"run_dir": str(self.folder.path), "epochs": 9, "optimizer": {"name": "sgd"}, "sweep": sweep}
        self.file.write_text(yaml_io.dump_yaml(values))
        assert submit_sweep(self.file, overrides, "local", dry_run=dry_run, as_json=False) == 0

    def step(self, name=None) -> None:
        name = name or next(iter(self.jobs))
        try:
            next(self.jobs[name])
        except StopIteration, KilledError:
            del self.jobs[name]

    def finish(self) -> list[int]:
        """Run all jobs, one after the other; the epochs of all runs."""
        while self.jobs:
            self.step()
        return [state.epoch for state in query_run_states(self.folder)]

    def counts(self) -> dict[str, int]:
        return count_states(query_run_states(self.folder))

    def run(self, place: int) -> str:
        return list(self.folder.runs())[place]


@pytest.fixture
def lab(tmp_path, monkeypatch) -> Lab:
    monkeypatch.setitem(BACKENDS, "local", made := Lab(tmp_path))
    monkeypatch.setattr(RunQueue, "_request_jobs", lambda _, folder, **when: submit_promoted(folder, "local", **when))
    monkeypatch.setattr("os.fsync", lambda _: None)
    return made


@pytest.mark.parametrize("pack", ["1", "4"])
def test_the_best_go_on_and_paused_runs_are_not_missing(lab, pack) -> None:
    lab.send("--resources.pack", pack)
    while lab.jobs:  # whoever waits for the sweep never sees it over too early, or in need of a retry
        found = lab.counts()
        assert found == {"paused": 8, "done": 1} or found.keys() - {"paused"} == {"pending"}
        lab.step()
    assert lab.finish() == HALVED
    lab.send()
    retry_runs(lab.folder.path, None, failed=False)
    assert not lab.jobs


def test_status_shows_the_rungs_and_the_best(lab, capsys) -> None:
    lab.send(seeds=2)
    print_status(lab.folder.path, everything=False, as_json=False)
    assert "best so far" not in capsys.readouterr().out
    assert lab.finish() == HALVED * 2
    print_status(lab.folder.path, everything=False, as_json=True)
    about = json.loads(capsys.readouterr().out)["halving"]
    rungs = [(each["epochs"], each["reached"], each["promoted"]) for each in about["rungs"]]
    assert rungs == [(1, 9, 3), (3, 3, 1), (9, 1, 0)]
    assert (about["best"]["runs"], about["best"]["score"]) == ([lab.run(0), lab.run(9)], 0.9)
    print_status(lab.folder.path, everything=False, as_json=False)
    said = " ".join(capsys.readouterr().out.split())
    assert all(words in said for words in ("16 paused, 2 done", "42 of 162 epochs", "best so far: 90.00 % lr=0.9 ("))
    assert "retry" not in said


@pytest.mark.parametrize(("parallel", "most"), [("256", 3), ("2", 2), ("1", 1)])
def test_the_seeds_of_the_last_setting_train_side_by_side_as_far_as_allowed(lab, parallel, most) -> None:
    lab.send("--resources.parallel", parallel, rates=[0.5], seeds=3)
    for _ in range(9):  # three jobs take a run, train it, and decide
        lab.step()
    assert len(lab.jobs) == most
    assert lab.finish() == [9, 9, 9]


def test_a_promoted_run_gets_a_job_with_its_own_resources(lab) -> None:
    lab.send(grid={}, zip={"optimizer.lr": [0.9, 0.2, 0.1], "resources.ranks": [2, 1, 1]})
    assert lab.finish() == [9, 1, 1]


def test_runs_that_are_added_compete_with_the_paused_ones(lab) -> None:
    lab.send(rates=RATES[:3])
    assert lab.finish() == [9, 1, 1]
    lab.send()
    assert lab.finish() == HALVED


@pytest.mark.parametrize("cancelled", [True, False])
def test_runs_that_the_file_no_longer_has_neither_compete_nor_go_on(lab, capsys, cancelled) -> None:
    lab.send(rates=RATES[:3])
    for _ in range(6):
        lab.step()
    if cancelled:
        cancel_sweep(lab.folder.path, [])
    lab.send(rates=RATES[3:6])
    assert "3 earlier runs" in capsys.readouterr().err
    assert lab.finish() == [1, 1, 9, 1, 1]  # the third had not begun
    retry_runs(lab.folder.path, None, failed=False)
    assert not lab.jobs
    lab.send(rates=RATES[:6])
    assert lab.finish() == [9, 3, 1, 9, 1, 1]


def test_a_record_that_cannot_be_read_for_a_moment_is_read_again(lab, tmp_path) -> None:
    lab.send()
    lab.step()
    lab.step()
    away = (record := lab.folder.run_dir(lab.run(0)) / "record.h5").rename(tmp_path / "away")
    lab.step()
    away.rename(record)
    assert lab.finish() == HALVED


def test_nothing_waits_for_a_run_without_a_job_once_it_is_cancelled(lab) -> None:
    lab.send(rates=RATES[:3])
    lab.cancel(["job0"])
    cancel_sweep(lab.folder.path, [lab.run(0)])
    assert lab.finish() == [0, 9, 1]


def test_a_job_whose_time_is_over_does_not_wait_for_the_lock(lab) -> None:
    lab.send(rates=RATES[:1])
    run_dirs = [lab.folder.run_dir(lab.run(0))]
    turns = RunQueue(run_dirs, "local", "job0", Resources())
    with lab.folder.locked():
        assert JobController(run_dirs, lambda _: ["false"], "job0", seconds=0, run_queue=turns)() == EXIT_STOPPED


@pytest.mark.parametrize(
    ("halving", "epochs"),
    [
        (None, [9] * 9),
        ({"from_epochs": 3}, [9, 9, 9, 3, 3, 3, 3, 3, 3]),
        ({"factor": 2}, [9, 4, 3, 2, 1, 1, 1, 1, 1]),
        ({"metric": "valid_loss"}, [9, 3, 9, 1, 1, 1, 3, 9, 9]),  # the best of three at epoch 3, then two of six
    ],
)
def test_another_rule_goes_on_from_what_is_trained(lab, halving, epochs) -> None:
    lab.send()
    lab.finish()
    before = lab.folder.halving_file.read_bytes()
    lab.send(halving=halving, dry_run=True)
    assert lab.folder.halving_file.read_bytes() == before
    lab.send(halving=halving)
    assert lab.finish() == epochs
    assert lab.counts().keys() <= {"done", "paused"}


@pytest.mark.parametrize("steps", [1, 2, 8, 9, 10])
def test_halving_is_removed_while_jobs_run(lab, steps) -> None:
    lab.send(rates=RATES[:4])
    for _ in range(steps):
        lab.step()
    lab.send(rates=RATES[:4], halving=None)
    assert lab.finish() == [9] * 4


def test_halving_is_added_while_jobs_run(lab) -> None:
    lab.send(halving=None)
    lab.step()
    lab.send()
    assert lab.finish() == HALVED


def test_one_paused_run_is_taken_to_its_end(lab) -> None:
    lab.send()
    lab.finish()
    lab.send(rates=[0.1], halving=None)
    assert lab.finish() == [*HALVED[:-1], 9]
    assert lab.counts() == {"paused": 7, "done": 2}


@pytest.mark.parametrize("steps", [0, 8, 9, 10, 30, 33])
@pytest.mark.parametrize("ended", [True, False])
def test_a_cancelled_sweep_promotes_nothing_until_it_is_retried(lab, monkeypatch, steps, ended) -> None:
    lab.send()
    for _ in range(steps):
        lab.step()
    if not ended:  # as jobs of another machine, which only see the files
        monkeypatch.setattr(lab, "cancel", lambda _: None)
    before = lab.trained.total()
    cancel_sweep(lab.folder.path, [])
    lab.finish()
    assert lab.trained.total() == before
    assert "stopped" in lab.counts() or "new" in lab.counts()
    retry_runs(lab.folder.path, None, failed=False)
    assert lab.finish() == HALVED


def test_the_best_of_a_cancelled_sweep_stays_the_best(lab, capsys) -> None:
    lab.send(rates=RATES[:3])
    for _ in range(9):
        lab.step()
    cancel_sweep(lab.folder.path, [])
    assert lab.counts() == {"stopped": 1, "paused": 2}
    print_status(lab.folder.path, everything=False, as_json=False)
    assert "best so far: 90.00 %" in capsys.readouterr().out


@pytest.mark.parametrize("steps", [3, 9], ids=["paused", "promoted"])
def test_a_cancelled_run_leaves_its_place_to_the_next(lab, steps) -> None:
    lab.send(rates=RATES[:3])
    for _ in range(steps):
        lab.step()
    cancel_sweep(lab.folder.path, [lab.run(0)])
    assert lab.finish() == [1, 9, 1]
    lab.send(rates=RATES[:3])
    assert lab.finish() == [9, 9, 1]


def test_runs_that_were_promoted_only_because_others_failed_are_not_retried(lab) -> None:
    lab.send(rates=RATES[:3])
    for _ in range(8):
        lab.step()
    lab.failing = set(RATES)
    lab.finish()
    assert lab.counts() == {"failed": 3}
    lab.failing = set()
    retry_runs(lab.folder.path, None, failed=True)
    assert lab.finish() == [9, 1, 1]
    assert lab.counts() == {"paused": 2, "done": 1}


@pytest.mark.parametrize("seed", range(6))
def test_jobs_die_at_any_moment_and_retry_finishes_the_sweep(lab, monkeypatch, seed) -> None:
    draw, save = random.Random(seed), HalvingState.save

    def mortal(ladder) -> None:
        if draw.random() < 0.15:
            raise KilledError
        save(ladder)

    lab.send("--resources.pack", str(1 + seed % 2), rates=RATES[:6], seeds=2)
    while lab.jobs:
        with monkeypatch.context() as patch:
            patch.setattr(HalvingState, "save", mortal)
            lab.step(name := draw.choice(list(lab.jobs)))
        if draw.random() < 0.1:
            lab.cancel([name])
        if not lab.jobs or draw.random() < 0.1:
            retry_runs(lab.folder.path, None, failed=False)
    epochs = lab.finish()
    assert epochs[:6] == epochs[6:]
    assert (epochs[0], epochs[1] >= 3, epochs[5]) == (9, True, 1)
    assert lab.counts().keys() == {"paused", "done"}


def test_a_damaged_file_and_a_removed_run_are_made_anew(lab) -> None:
    lab.send()
    lab.finish()
    before = lab.folder.halving_file.read_text()
    lab.folder.halving_file.write_text(before[:50])
    with pytest.raises(ConfigError, match=r"halving\.json: cannot be read.*moved away"):
        lab.counts()
    lab.folder.halving_file.unlink()
    lab.send()
    assert (lab.jobs, lab.folder.halving_file.read_text()) == ({}, before)
    shutil.rmtree(lab.folder.run_dir(lab.run(0)))
    lab.send()
    assert lab.finish() == HALVED


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--sweep.halving.factor 1", r"sweep\.halving\.factor: .*2"),
        ("--sweep.halving.factor 2.5", r"sweep\.halving\.factor"),
        ("--sweep.halving.metric test_accuracy", "valid_accuracy.*valid_loss"),
        ("--sweep.halving.from_epoch 2", "from_epochs"),
        ("--sweep.halving.from_epochs 9", "smaller than epochs"),
        ("--data.validation 0", "hold some samples out"),
        ("--evaluation.every_epochs 2", "a multiple of 2"),
        ("--data.name tabular --data.root t.csv --data.task regression", "give valid_loss"),
        ("--data.name tabular --data.root t.csv --sweep.zip {'data.target':[x,y]}", "data.target varies"),
        ("--sweep.seeds 3000", "27,000 runs, and 20,000 are allowed"),
    ],
)
def test_mistakes_are_refused_before_anything_is_written(lab, tmp_path, monkeypatch, words, message) -> None:
    monkeypatch.chdir(tmp_path)
    Path("t.csv").write_text("x,y\n" + "".join(f"{row},{row / 7}\n" for row in range(99)))
    with pytest.raises(ConfigError, match=message):
        lab.send(*words.split())
    assert not lab.folder.path.exists()
