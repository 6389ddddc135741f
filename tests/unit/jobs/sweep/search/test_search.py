"""A search under all commands. Jobs use the real run queue, but training only writes a record and a status."""

import itertools
import json
import math
import os
import random
import statistics
from pathlib import Path

import h5py
import pytest

from structlearn.hpc.config import yaml_io
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.clusters.backends import query_run_states
from structlearn.jobs.commands.cancel import cancel_sweep
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.search.tpe.state import SearchState
from structlearn.jobs.sweep.state.attempts import (
    CONFIG_ERROR_CODE,
    Attempt,
    append_attempt,
)
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from tests.support.stepped_cluster import KilledError, SteppedCluster

SPACE = {"optimizer.lr": {"uniform": [0.001, 1]}}


class Lab(SteppedCluster):
    """A run's accuracy is its learning rate, and so is its loss."""

    def _train(self, run_dir, until) -> None:
        rate = yaml_io.load_yaml(run_dir / "config.yaml")["optimizer"]["lr"]
        if (outcome := self.outcome(rate)) == "failed":
            (run_dir / "status.json").write_text(json.dumps({"state": "failed"}))
            append_attempt(run_dir, Attempt("job", 0, 0, CONFIG_ERROR_CODE, "failed"))
            return
        assert until > read_status(run_dir).get("epoch", 0), "a start for nothing"
        self.starts[run_dir.name] += 1
        with h5py.File(run_dir / "record.h5", "w") as file:
            file["epochs/epoch"], file["epochs/valid_loss"] = range(1, until + 1), [rate] * until
            file["epochs/valid_accuracy"] = [math.nan if outcome == "regression" else rate] * until
        how = {"state": "done", "ended_by": outcome} if until == 9 else {"state": "stopped", "ended_by": "rung"}
        (run_dir / "status.json").write_text(json.dumps(how | {"epoch": until, "epochs": 9}))

    def send(self, *overrides, dry_run=False, **sweep) -> None:
        sweep = {"sampler": "tpe", "random": SPACE, "runs": 16} | sweep
        values = {"run_dir": str(self.folder.path), "epochs": 9, "optimizer": {"name": "sgd"}, "sweep": sweep}
        self.file.write_text(yaml_io.dump_yaml(values))
        assert submit_sweep(self.file, overrides, "slurm", dry_run=dry_run, as_json=False) == 0

    def run_until(self, drawn: int) -> None:
        while self.search.drawn < drawn:
            self.step()

    @property
    def search(self) -> SearchState:
        return SearchState.read(self.folder)

    @property
    def rates(self) -> list[float]:
        return [setting["optimizer.lr"] for setting, _ in self.search.history()]

    def start_over(self, name: str) -> None:
        self.folder = SweepFolder(self.folder.path.with_name(name))


@pytest.fixture
def lab(tmp_path, monkeypatch) -> Lab:
    return Lab(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("overrides", "outcome", "best"),
    [((), "epochs", 1), (("--monitor", "valid_loss"), "epochs", 0), ((), "regression", 0)],
)
def test_it_starts_with_ten_settings_and_moves_towards_the_best(lab, capsys, overrides, outcome, best) -> None:
    lab.outcome = lambda _: outcome
    lab.send(*overrides, runs=20, concurrent=1)
    assert len(lab.jobs) == 10
    assert "10 more settings" in capsys.readouterr().out
    assert lab.finish() == {"done": 20}
    assert abs(statistics.median(lab.rates[10:]) - best) < 0.25
    about = lab.status(capsys, as_json=True)["search"]
    assert (about["remaining"], about["best"]["score"]) == (0, (max if best else min)(lab.rates))
    assert set(lab.starts.values()) == {1}


@pytest.mark.parametrize("halving", [None, {}])
def test_cluster_debug_draws_what_a_single_job_draws_and_starts_no_run_twice(lab, monkeypatch, halving) -> None:
    lab.send("--resources.parallel", "1", runs=12, halving=halving)
    counts, rates = lab.finish(), lab.rates
    lab.start_over("debug")
    monkeypatch.setattr(
        "structlearn.jobs.clusters.backends.run_once", lambda run_dir, _, __, rung: lab._train(run_dir, rung or 9) or 0
    )
    assert submit_sweep(lab.file, ["--run_dir", str(lab.folder.path)], "debug", dry_run=False, as_json=False) == 0
    assert (lab.finish(), lab.rates) == (counts, rates)


def test_a_dry_run_shows_the_first_runs_and_writes_nothing(lab, capsys) -> None:
    lab.send(dry_run=True)
    said = capsys.readouterr().out
    assert not lab.folder.path.exists()
    lab.send()
    assert all(run in said for run in lab.folder.runs())


@pytest.mark.parametrize(("overrides", "workers"), [((), 4), (("--resources.parallel", "3"), 3)])
def test_the_pool_keeps_its_size_with_seeds_and_regains_it_after_losing_a_job(
    lab, monkeypatch, overrides, workers
) -> None:
    lab.send(*overrides, seeds=2, concurrent=2, runs=18)
    while lab.search.drawn < 13:
        for name in list(lab.jobs)[:workers]:
            lab.step(name)
    assert workers <= len(lab.jobs) <= 4
    assert next(lab.numbers) == 20, "a job was replaced although it was about to return"
    monkeypatch.setattr("structlearn.jobs.sweep.search.tpe.drawing.RETURN_TIMEOUT_S", 0)
    while not (between_runs := lab.jobs.keys() & lab.started - set(lab.busy.values())):
        lab.step()
    del lab.jobs[min(between_runs)]
    for _ in range(4):
        for name in list(lab.jobs):
            lab.step(name)
    assert next(lab.numbers) > 21
    assert lab.finish() == {"done": 36}


def test_the_run_of_a_job_that_is_lost_before_it_starts_is_left_to_retry(lab) -> None:
    lab.send(runs=14, concurrent=2)
    del lab.jobs["job9"]
    assert lab.finish() == {"done": 13, "new": 1}
    lab.retry()
    assert lab.finish() == {"done": 14}


def test_grid_and_exclude_apply_to_every_setting_and_runs_get_their_own_resources(lab) -> None:
    space = SPACE | {"data.batch_size": {"choice": [16, 32, 64]}}
    rules = [{"data.batch_size": 16}, {"data.batch_size": 32, "resources.ranks": 2}]
    lab.send(random=space, grid={"resources.ranks": [1, 2]}, exclude=rules, runs=14, concurrent=1)
    assert lab.finish().keys() == {"done"}
    sizes = [(each.values["data.batch_size"], len(each.runs)) for each in lab.search.settings]
    assert (len(sizes), set(sizes)) == (14, {(32, 1), (64, 2)})


def test_halving_promotes_its_share_and_the_last_one_only_at_the_end(lab) -> None:
    lab.send(halving={}, runs=14, concurrent=1, random={"optimizer.lr": {"uniform": [0.001, 1]}})
    assert lab.finish().keys() == {"done", "paused"}
    states = query_run_states(lab.folder)
    assert len(states) == 14
    assert states[lab.rates.index(max(lab.rates))].kind == "done"
    assert statistics.median(lab.rates[10:]) > 0.8
    lab.start_over("late")
    lab.send(halving={"factor": 20}, runs=13, concurrent=1)
    assert lab.finish() == {"paused": 12, "done": 1}


@pytest.mark.parametrize("outcome", ["failed", "diverged"])
def test_failed_and_diverged_settings_count_and_have_no_score(lab, outcome) -> None:
    lab.outcome = lambda rate: outcome if rate > 0.7 else "epochs"
    lab.send()
    assert sum(lab.finish().values()) == 16
    assert [result.state == "failed" for _, result in lab.search.history()] == [rate > 0.7 for rate in lab.rates]
    lab.outcome = lambda _: "epochs"
    lab.retry(failed=True)
    assert lab.finish() == {"done": 16}
    assert (outcome == "failed") == all(result.state == "done" for _, result in lab.search.history())


def test_status_says_how_to_name_a_score_that_no_run_has(lab, capsys) -> None:
    lab.outcome = lambda _: "diverged"
    lab.send(runs=2)
    lab.finish()
    assert "submit again with --monitor NAME" in lab.status(capsys)


def test_invalid_settings_are_skipped_until_the_space_is_used_up(lab, capsys) -> None:
    lab.send(random={"optimizer.lr": {"integer": [-3, 11]}}, runs=14)
    assert "are invalid, and such settings are skipped; the first: optimizer.lr" in capsys.readouterr().err
    assert lab.finish() == {"done": 12}
    assert "12 settings drawn; the space has no other valid one" in lab.status(capsys)


@pytest.mark.parametrize("halving", [None, {}])
def test_a_cancelled_search_draws_nothing_and_does_not_look_finished(lab, capsys, halving) -> None:
    lab.send(halving=halving, concurrent=1)
    lab.run_until(12)
    lab.step()  # its run has ended, and it has not yet drawn the next
    assert "retry" not in lab.status(capsys)
    cancel_sweep(lab.folder.path, [])
    lab.finish()
    said = lab.status(capsys)
    assert "12 settings drawn, 4 to come" in said
    assert said.count("structlearn retry") == 1
    assert collect_sweep(lab.folder.path, None, as_json=False) == 1
    assert "4 settings" in capsys.readouterr().out
    lab.retry()
    assert sum(lab.finish().values()) == 16


def test_the_job_of_a_cancelled_run_takes_the_next_setting(lab) -> None:
    lab.send(concurrent=1)
    lab.run_until(12)
    cancel_sweep(lab.folder.path, lab.search.settings[-1].runs)
    assert lab.finish() == {"new": 1, "done": 15}


@pytest.mark.parametrize("halving", [None, {}])
def test_kills_at_any_write_change_no_setting(lab, monkeypatch, halving) -> None:
    lab.send("--resources.parallel", "1", halving=halving, runs=18)
    whole, rates = lab.finish(), lab.rates
    lab.start_over("killed")
    lab.send("--resources.parallel", "1", halving=halving, runs=18)
    lab.run_until(11)
    rename, countdown = os.replace, [math.inf]

    def rename_or_die(source, target, **options):
        countdown[0] -= ".lock" not in str(target)
        if countdown[0] < 0:
            countdown[0] = math.inf
            raise KilledError
        rename(source, target, **options)

    monkeypatch.setattr(os, "replace", rename_or_die)
    for kills in itertools.count():
        countdown[0] = kills % 7
        lab.finish()
        countdown[0] = math.inf
        lab.retry()
        if not lab.jobs:
            break
    assert kills >= 5
    assert (lab.finish(), lab.rates) == (whole, rates)


@pytest.mark.parametrize("seed", range(2))
def test_any_order_of_jobs_kills_and_commands_ends_with_all_settings(lab, seed) -> None:
    draw, options = random.Random(seed), {"halving": {} if seed % 2 else None, "seeds": 2, "runs": 14}
    lab.send(**options)
    commands = [lab.retry, lambda: lab.send(**options), lambda: cancel_sweep(lab.folder.path, [])]
    for command in draw.sample(commands * 2, 6):
        for _ in range(25):
            if lab.jobs:
                name = draw.choice(list(lab.jobs))
                lab.step(name) if draw.random() < 0.95 else lab.cancel([name])
        command()
    lab.finish()
    lab.retry()
    counts = lab.finish()
    assert counts.keys() <= {"done", "paused"}
    assert (sum(counts.values()), lab.search.remaining) == (28, 0)


def test_submitting_again_repeats_nothing_and_more_runs_continue_a_random_search(lab) -> None:
    lab.send(concurrent=1)
    lab.finish()
    rates = lab.rates
    lab.send(concurrent=1)
    assert not lab.jobs
    lab.start_over("random")
    lab.send(sampler="random", runs=10)
    lab.finish()
    for runs in (13, 16):
        lab.send(concurrent=1, runs=runs)
        assert len(lab.jobs) == 1
        assert lab.finish() == {"done": runs}
    assert lab.rates == rates


def test_a_narrower_space_keeps_its_settings_and_a_wider_one_regains_the_others(lab, capsys) -> None:
    lab.send(runs=12)
    lab.finish()
    rates = lab.rates
    lab.send(random={"optimizer.lr": {"uniform": [0.5, 1]}}, runs=12)
    kept = [rate for rate in rates if rate >= 0.5]
    assert f"does not fit this file: {12 - len(kept)} earlier settings" in capsys.readouterr().err
    lab.finish()
    assert (lab.rates[: len(kept)], len(lab.rates)) == (kept, 12)
    lab.send(runs=12)
    assert (lab.rates[:12], lab.jobs) == (rates, {})


def test_another_sampler_ends_the_search_until_it_is_submitted_again(lab) -> None:
    lab.send(concurrent=1, halving={})
    lab.run_until(12)
    rates = lab.rates
    lab.send(sampler="random", runs=10, halving={})
    assert sum(lab.finish().values()) == 11  # the last drawn one had not begun
    lab.send(halving={})
    assert sum(lab.finish().values()) == 16
    assert lab.rates[:12] == rates


def test_jobs_use_the_file_preset_and_directory_of_the_submission(lab, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STRUCTLEARN_SITE", "site.yaml")
    Path("site.yaml").write_text("partition: gpu")
    Path("table.csv").write_text("a,y\n" + "".join(f"{row},{row % 2}\n" for row in range(500)))
    data = ("--data.name", "tabular", "--data.root", "table.csv", "--data.target", "y", "--optimizer.nesterov", "no")
    lab.send("--run_dir", "runs", *data, runs=13)
    lab.file.unlink()
    Path("site.yaml").unlink()
    monkeypatch.chdir(lab.folder.path)
    lab.run_until(11)
    Path("../table.csv").rename("../away.csv")
    assert lab.finish() == {"done": 11}
    assert "table.csv" in lab.search.error
    Path("../away.csv").rename("../table.csv")
    moved = lab.folder.path.rename(tmp_path / "moved")
    lab.start_over(moved.name)
    lab.retry()
    assert lab.finish() == {"done": 13}
    assert {run.resources.partition for run in lab.folder.runs().values()} == {"gpu"}
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize(
    ("overrides", "sweep", "says"),
    [
        ((), {"runs": 1001}, "tpe allows 1,000"),
        ((), {"runs": 1000, "seeds": 11}, "10,000 runs"),
        ((), {"random": {}, "runs": None}, "sweep.sampler: it is for sweep.random"),
        ((), {"sampler": "random", "concurrent": 2}, "sweep.concurrent: it is for"),
        ((), {"random": {"optimizer.lrr": SPACE["optimizer.lr"]}}, "did you mean lr"),
        ((), {"grid": {"monitor": ["valid_loss", "valid_accuracy"]}}, "monitor, which varies"),
        (("--data.validation", "0"), {}, "data.validation is 0"),
    ],
)
def test_a_search_that_cannot_work_is_refused(lab, overrides, sweep, says) -> None:
    with pytest.raises(ConfigError, match=says):
        lab.send(*overrides, **sweep)
    assert not lab.folder.path.exists()


def test_without_optuna_submit_says_what_to_install(lab, monkeypatch) -> None:
    monkeypatch.setattr("structlearn.jobs.sweep.search.tpe.sampler.find_spec", lambda _: None)
    with pytest.raises(ConfigError, match=r"pip install 'structlearn\[optuna\]'"):
        lab.send()


def test_a_damaged_state_is_reported(lab) -> None:
    lab.send()
    lab.folder.search_file.write_text("[]")
    with pytest.raises(ConfigError, match=r"search\.json: cannot be read"):
        lab.retry()
