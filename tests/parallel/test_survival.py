"""Ranks that die under Open MPI with ULFM: the others go on, and the record says what was lost."""

import json
import re
import subprocess
from functools import cache
from pathlib import Path

import h5py
import psutil
import pytest
from devices import DEVICE

from structlearn.hpc.exchange import push_sum
from structlearn.jobs.ranks.mpi_launch import find_mpiexec
from structlearn.schedule_free.auto_rate import BACKOFF
from structlearn.schedule_free.rate_rule import WIDTH_RATE

ROOT = Path(__file__).parents[2]
MORTAL = ROOT / "tests" / "support" / "mortal.py"
RANKS = 4
CONFIG = """
epochs: 6
data: {name: digits, batch_size: 32}
model: {name: mlp, widths: [32]}
optimizer: {name: sgd}
exchange: {name: gossip, rho: 0.5, slices: 2, consensus_every: 5}
checkpoint: {every_steps: 7}
compute: {fault_tolerance: shrink, deadline_s: 60}
"""


@cache
def open_mpi() -> bool:
    answer = subprocess.run([find_mpiexec(), "--version"], capture_output=True, text=True, check=False, timeout=600)
    return "Open MPI" in answer.stdout


needs_ulfm = pytest.mark.skipif("not open_mpi()", reason="ULFM is in Open MPI; this is another MPI library")


def orphans(run_dir):
    """Processes that name a run folder."""
    found = []
    for process in psutil.process_iter():
        try:
            if str(run_dir) in process.cmdline() and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
        except psutil.Error:
            continue
    return found


def told(done, run_dir):
    """The run's own words, and its tables."""
    assert done.returncode == 0, done.stderr[-3000:]
    assert not orphans(run_dir)
    summary = json.loads(done.stdout.splitlines()[-1])
    with h5py.File(run_dir / "record.h5") as file:
        tables = {name: {key: list(column) for key, column in file[name].items()} for name in file}
        assert file.attrs["world_size"] == summary["world_size"]
    assert summary["state"] == "done"
    assert tables["epochs"]["epoch"] == list(range(1, 7))
    assert tables["exchange"]["rank"] == list(range(summary["world_size"]))
    whole = push_sum.INITIAL_WEIGHT * 2 * summary["world_size"]  # two slices
    assert sum(round(part * whole) for part in tables["exchange"]["mass"]) == whole
    steps = tables["epochs"]["step"]
    assert steps == sorted(set(steps))
    assert json.loads((run_dir / "status.json").read_text())["state"] == "done"
    assert len(list((run_dir / "logs").glob("rank-*.json"))) == summary["world_size"]
    return summary, tables


@pytest.mark.parallel
@pytest.mark.slow
@needs_ulfm
@pytest.mark.parametrize(
    ("kills", "lost"),
    [
        (["2@Reporter.show_step:30"], [2]),
        (["0@Reporter.show_step:30"], [0]),  # who writes the record, and holds the folder
        (["1@Engine._evaluate:3"], [1]),
        (["1!Engine._evaluate:3"], [1]),
        (["0@Engine._save_checkpoint:3"], [0]),
        (["3@Engine._write_final_record:1"], [3]),
        (["1@Reporter.show_step:20", "2@Reporter.show_step:20"], [1, 2]),
        (["3@Reporter.show_step:20", "0@FaultTolerantRun._try_to_agree:1"], [0, 3]),
        (["0@Reporter.show_step:20", "1@Reporter.show_step:45", "2@Reporter.show_step:70"], [0, 1, 2]),
    ],
    ids=lambda value: "+".join(str(word) for word in value),
)
def test_the_others_go_on(kills, lost, ranks, tmp_path):
    config, run_dir = tmp_path / "small.yaml", tmp_path / "run"
    config.write_text(CONFIG)
    done = ranks(RANKS, str(MORTAL), str(config), str(run_dir), *kills, tolerant=True)
    summary, tables = told(done, run_dir)
    full = any("!" in word for word in kills)
    message = r"rank 1 ends alone: CUDA out of memory\. Tried to allocate \d.* \(traceback in"
    assert bool(re.search(message, done.stderr)) == full
    assert summary["world_size"] == RANKS - len(lost)
    assert sorted(tables["lost"]["rank"]) == lost
    assert tables["lost"]["survivors"][-1] == RANKS - len(lost)
    assert 0 < sum(tables["lost"]["mass"]) < len(lost)
    assert tables["resized"]["ranks_before"][0] == RANKS
    assert tables["resized"]["ranks"][-1] == RANKS - len(lost)


@pytest.mark.parallel
@pytest.mark.slow
@needs_ulfm
def test_the_survivors_of_async_mean_divide_the_slice_of_a_lost_rank(ranks, tmp_path):
    config, run_dir = tmp_path / "small.yaml", tmp_path / "run"
    config.write_text(CONFIG.replace("gossip, rho: 0.5, slices: 2", "async_mean"))
    done = ranks(3, str(MORTAL), str(config), str(run_dir), "1@Reporter.show_step:20", tolerant=True)
    summary, tables = told(done, run_dir)
    assert (tables["lost"]["rank"], summary["world_size"]) == ([1], 2)
    assert summary["test_accuracy"] > 0.5


@pytest.mark.parallel
@pytest.mark.slow
@needs_ulfm
def test_the_mean_of_swa_and_the_smoothness_go_on(ranks, tmp_path):
    """Rank 0 dies while the ranks evaluate their first mean."""
    config, run_dir = tmp_path / "small.yaml", tmp_path / "run"
    more = "swa: {start: 0.5}\nrecord: {smoothness_every: 1}\n"
    config.write_text(CONFIG.replace("[32]", "[32], norm: batch") + more)
    done = ranks(3, str(MORTAL), str(config), str(run_dir), "0@Engine._evaluate:7", tolerant=True)
    summary, tables = told(done, run_dir)
    assert tables["lost"]["rank"] == [0]
    assert summary.get("answer_epoch", 6) > 3
    assert summary["test_accuracy"] > 0.5
    assert tables["smoothness"]["step"]


@pytest.mark.parallel
@pytest.mark.slow
@needs_ulfm
def test_the_others_meet_a_budget_if_a_rank_is_lost_in_a_cut(ranks, tmp_path):
    """One rank dies when it has heard of the second cut, and rank 0 while it plans the third."""
    config, run_dir = tmp_path / "small.yaml", tmp_path / "run"
    config.write_text(CONFIG + "pruning: {name: budget, parameters: 1000, until_step: 30}\n")
    kills = ("1@StepPruner.accept:2", "0@StepPruner.propose:3")
    summary, tables = told(ranks(RANKS, str(MORTAL), str(config), str(run_dir), *kills, tolerant=True), run_dir)
    assert tables["lost"]["rank"] == [1, 0]
    assert 900 < summary["parameters"] <= 1000


@pytest.mark.parallel
@pytest.mark.slow
@needs_ulfm
def test_auto_recovers_before_and_after_the_loss_of_a_rank(ranks, tmp_path):
    config, run_dir = tmp_path / "small.yaml", tmp_path / "run"
    spoils = ", ".join(f"{{name: 'auto_runs:Spoil', rank: 1, factor: nan, {when}}}" for when in ("step: 1", "epoch: 3"))
    config.write_text(f"{CONFIG.replace('name: sgd', 'name: auto')}callbacks: [{spoils}]\n")
    done = ranks(3, str(MORTAL), str(config), str(run_dir), "2@Engine._evaluate:3", tolerant=True)
    _, tables = told(done, run_dir)
    assert tables["lost"]["rank"] == [2]
    assert all(0 < each < 10 for each in tables["epochs"]["train_loss"])
    with h5py.File(run_dir / "record.h5") as file:
        assert b"a factor of 1.34, because 2 ranks" in file.attrs["optimizer_account"]
    assert tables["epochs"]["lr"][-1] < 1.01 * 1.34 * WIDTH_RATE / 32**0.5 / BACKOFF**2
    assert tables["epochs"]["test_loss"][-1] < tables["epochs"]["test_loss"][2]


@pytest.mark.parallel
@pytest.mark.slow
@needs_ulfm
def test_ranks_that_would_all_be_ended_are_refused(ranks, tmp_path):
    (tmp_path / "small.yaml").write_text(CONFIG)
    done = ranks(2, "-m", "structlearn.jobs", "train", str(tmp_path / "small.yaml"), "--run_dir", str(tmp_path / "run"))
    assert done.returncode == 2
    assert "compute.fault_tolerance: shrink needs Open MPI, started with its mpiexec --with-ft ulfm" in done.stderr


@pytest.mark.parallel
@pytest.mark.slow
@needs_ulfm
def test_the_command_starts_ranks_that_can_be_lost(train, tmp_path):
    (tmp_path / "small.yaml").write_text(CONFIG)
    done = train("small.yaml", "--ranks", "2", "--run_dir", "run", "--epochs", "1", "--progress", "none", "--json")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.splitlines()[-1])["world_size"] == 2


@pytest.mark.parallel
@pytest.mark.skipif("open_mpi()", reason="this library has ULFM")
def test_another_library_is_refused_before_ranks_start(train, tmp_path):
    (tmp_path / "small.yaml").write_text(CONFIG)
    done = train("small.yaml", "--ranks", "2", "--run_dir", "run")
    assert done.returncode == 2
    assert "compute.fault_tolerance: shrink needs Open MPI" in done.stderr
    assert not (tmp_path / "run").exists()


@pytest.mark.parallel
@pytest.mark.slow
@needs_ulfm
def test_the_best_network_outlives_the_rank_that_writes_it(ranks, tmp_path):
    """From the fourth epoch on the steps are so long that all units die, and in the fifth rank 0 does."""
    from structlearn.hpc.comm.single_process import SingleProcess
    from structlearn.hpc.config.loading import validate_config
    from structlearn.hpc.methods import final_model
    from structlearn.hpc.run import build_components
    from structlearn.hpc.runtime.stop_signals import StopRequest

    config, run_dir = tmp_path / "small.yaml", tmp_path / "run"
    config.write_text(
        f"{CONFIG.replace('[32]', '[16, 16, 16]').replace('name: sgd', 'name: sgd, clip_norm: 1.0')}"
        f"schedule: {{name: step, milestones: [3], factor: 1000.0}}\n"
    )
    summary, tables = told(
        ranks(RANKS, str(MORTAL), str(config), str(run_dir), "0@Reporter.show_step:45", tolerant=True), run_dir
    )
    assert tables["lost"]["rank"] == [0]
    assert summary["answer_epoch"] <= 3 < summary["epochs"]
    alone = {"data": {"name": "digits", "batch_size": 32}, "run_dir": str(tmp_path)}
    feed = build_components(validate_config(alone), SingleProcess(), StopRequest(), print).loader
    batches = list(feed.evaluation_batches("test"))
    model = final_model.load_finished_run(run_dir).model.to(DEVICE)
    hits = sum(int((model(inputs).argmax(1) == targets).sum()) for inputs, targets in batches)
    assert summary["test_accuracy"] == hits / sum(len(targets) for _, targets in batches) > 0.2


@pytest.mark.parallel
@pytest.mark.slow
@needs_ulfm
def test_the_others_keep_the_budget_in_steps_and_their_callbacks(ranks, tmp_path):
    config, run_dir = tmp_path / "small.yaml", tmp_path / "run"
    budget = "steps: 110\nevaluation: {every_steps: 20}\ncallbacks: ['counting:Count']"
    config.write_text(CONFIG.replace("epochs: 6", budget))
    done = ranks(3, str(MORTAL), str(config), str(run_dir), "0@Engine._record_epoch:2", tolerant=True)
    summary, _ = told(done, run_dir)
    assert summary["ended_by"] == "steps"
    assert 110 <= summary["steps"] < 120
    for rank in range(2):
        seen = json.loads((run_dir / f"seen-{rank}.json").read_text())
        assert (seen["world_size"], seen["calls"]["epoch_start"], seen["calls"]["epoch_end"]) == (2, 6, 6)


@pytest.mark.parallel
@pytest.mark.slow
@needs_ulfm
def test_compressed_gossip_continues_and_meets_a_budget(ranks, tmp_path):
    """A rank dies between two cuts, with swaps in flight."""
    config, run_dir = tmp_path / "small.yaml", tmp_path / "run"
    more = "pruning: {name: budget, parameters: 1000, until_step: 30}\n"
    config.write_text(CONFIG.replace("rho: 0.5, slices: 2", "rho: 1, compress: sign") + more)
    done = ranks(3, str(MORTAL), str(config), str(run_dir), "1@Reporter.show_step:12", tolerant=True)
    summary, tables = told(done, run_dir)
    assert tables["lost"]["rank"] == [1]
    assert tables["lost"]["mass"] == [pytest.approx(1 / 3)]
    assert summary["parameters"] <= 1000
    assert summary["test_accuracy"] > 0.5
