"""The experiments over a slow link: how sides are tuned and timed, and that they train alike."""

import math
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from experiments._shared import limited_link

pd = pytest.importorskip("pandas", reason="the extra analysis is not installed")
FOLDER = Path(__file__).parents[3] / "experiments" / "methods" / "slow_link"


@pytest.fixture
def scripts(monkeypatch):
    """The modules of slow_link, whose names other experiments use as well."""
    monkeypatch.syspath_prepend(FOLDER)
    names = ("plan", "stopwatch", "tasks", "sides")
    try:
        yield SimpleNamespace(**{name: __import__(name) for name in names})
    finally:
        for name in names:
            sys.modules.pop(name, None)


def tuned(plan):
    """Tune on a made-up task: 0.008 is best, and a longer period takes more steps and fewer bytes."""
    rows = []
    while run := plan.next_tuning_run(["gpt"], plan.SIDES, rows):
        period = int(run.setting.split()[1].rstrip(",")) if run.side == "post_local" else 1
        distance = abs(math.log2(run.lr / 0.008))
        steps = 300 + 50 * distance + 10 * period
        measured = {"steps": steps, "cpu_seconds": steps / 100, "megabytes": steps / period, "loss": 2.004 + distance}
        rows.append({**run._asdict(), "reached": int(run.target > 0), **measured})
    return plan.Tuning("gpt", rows)


def test_a_peer_gets_the_best_rate_and_for_each_link_the_quickest_setting(scripts):
    tuning = tuned(scripts.plan)
    assert (tuning.ddp().lr, tuning.ddp().target) == (0.008, 2.0)
    fast, slow = tuning.best("post_local", 20_000), tuning.best("post_local", 75)
    assert (fast.setting, slow.setting) == ("{period: 2, warmup: 0}", "{period: 16, warmup: 0}")
    assert fast.lr == slow.lr == 0.008


def test_timed_runs_have_other_seeds_than_tuning_and_one_rank_runs_once(scripts):
    plan = scripts.plan
    links = plan.TASKS["gpt"].links
    runs = [run for mbit in links for run in plan.timed_runs(tuned(plan), mbit, plan.SIDES, [plan.AUTO], plan.SEEDS)]
    assert len(set(runs)) == 3 * (3 * 4 + 1)
    assert plan.TUNING_SEED not in {run.seed for run in runs}


def test_the_crossing_is_interpolated(scripts):
    reading = scripts.stopwatch.Reading
    found = scripts.stopwatch.interpolate(reading(24, 1, 1, 8, 3.0), reading(48, 3, 2, 16, 2.0), 2.75)
    assert found == (30, 1.5, 1.25, 10, 2.75)


def test_the_limit_is_set_only_inside_a_new_namespace():
    line = limited_link.over_link(["true"], 100)
    assert line[:4] == ["unshare", "--net", "sh", "-c"]
    assert "tbf rate 100mbit burst 3125 " in line[4]


@pytest.mark.slow
def test_the_engine_trains_what_the_plain_loop_trains(scripts, tmp_path, monkeypatch):
    from structlearn.hpc.comm.single_process import SingleProcess

    letters = torch.randint(65, (200_000,), generator=torch.Generator().manual_seed(0)) + 48
    (tmp_path / "shakespeare.txt").write_bytes(bytes(letters.tolist()))
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    run, folder = scripts.plan.Run("gpt", "single", "{name: sync}", 0.03, 1, 0.0, 0), str(tmp_path)
    valid = scripts.tasks.samples("gpt", folder)["valid"]
    plain, engine, shorter = (scripts.stopwatch.Stopwatch(run, scripts.tasks.model("gpt", 1), valid) for _ in range(3))
    plain.max_steps, engine.max_steps, shorter.max_steps = 6, 6, 5
    scripts.sides.train_with_torch(run, folder, plain)
    scripts.sides.train_with_torch(run, folder, shorter)
    scripts.sides.train_with_structlearn(run, folder, engine, SingleProcess())
    assert engine.result()["steps"] == 6
    assert engine.result()["loss"] == pytest.approx(plain.result()["loss"], abs=2e-4)
    assert engine.result()["loss"] != pytest.approx(shorter.result()["loss"], abs=2e-3)
