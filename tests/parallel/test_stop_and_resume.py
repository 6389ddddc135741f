"""A run that was stopped, killed or broken goes on as if nothing had happened, and leaves nobody behind."""

import json
import re
import shutil
import threading
import time
from pathlib import Path

import psutil
import pytest
from waiting import PATIENCE_S, wait_until

from tests.support import identical

SUPPORT = Path(__file__).parent.parent / "support"

COMMON = (
    *("--data.name", "digits", "--model.name", "troubled:build", "--epochs", "3"),
    *("--data.augment.pad", "1", "--checkpoint.every_steps", "15", "--record.every_steps", "5"),
)
SCALP = (  # units are sorted and cut after each epoch
    *("--pruning.name", "scalp", "--pruning.threshold", "0.05", "--pruning.strength", "0.01"),
    *("--optimizer.lr", "1.0", "--optimizer.momentum", "0.5"),
)
REGULARISED = (  # all that carries something from step to step, or draws numbers
    *("--ema.decay", "0.95", "--penalties", "[{name: group_lasso}]", "--regularizers"),
    "[{name: shade}, {name: reve, refresh: 7}, {name: dropconnect, rate: 0.1}, {name: variational, samples: 2}]",
)
RECIPE = (  # as for large sets of images
    *("--optimizer.weight_decay", "1e-3", "--optimizer.decay", "weights", "--optimizer.nesterov", "true"),
    *("--schedule", "{name: cosine, warmup_epochs: 1.5}", "--compute.precision", "bfloat16"),
    *("--regularizers", "[{name: label_smoothing}]"),
)
EXCHANGES = {  # and what is trained under them
    "none": ("--exchange.name", "none"),
    "sync": ("--exchange.name", "sync"),
    "persyn": ("--exchange.name", "persyn", "--exchange.tau", "7", "--exchange.momentum", "mix"),
    "sync, Alrao": (  # stopped before heads are dropped; with persyn, after it
        *("--exchange.name", "sync", "--optimizer.name", "alrao", "--optimizer.posterior_every", "5"),
        *("--optimizer.drop_heads_after", "2", "--ema.decay", "0.95"),
    ),
    "persyn, Alrao": (
        "--exchange.name",
        "persyn",
        "--exchange.tau",
        "7",
        "--exchange.momentum",
        "mix",
        "--optimizer.name",
        "alrao",
        "--optimizer.momentum",
        "0.9",
        "--optimizer.rates",
        "per_rank",
        "--optimizer.drop_heads_after",
        "1",
    ),
    "persyn, penalties": (
        "--exchange.name",
        "persyn",
        "--exchange.tau",
        "7",
        "--penalties",
        "[{name: l1, proximal: true}, {name: l2}]",
    ),
    "sync, a recipe": ("--exchange.name", "sync", *RECIPE),
    "sync, ScaLP": ("--exchange.name", "sync", *SCALP),
    "persyn, ScaLP": ("--exchange.name", "persyn", "--exchange.tau", "7", "--exchange.momentum", "mix", *SCALP),
    "sync, ScaLP, regularised": ("--exchange.name", "sync", *SCALP, *REGULARISED),
    "persyn, ScaLP, regularised": ("--exchange.name", "persyn", "--exchange.tau", "7", *SCALP, *REGULARISED),
    "sync, snip, regularised": ("--exchange.name", "sync", "--sparsity", "{name: snip, share: 0.9}", *REGULARISED),
    "persyn, budget": (
        "--exchange.name",
        "persyn",
        "--exchange.tau",
        "7",
        "--pruning",
        "{name: budget, flops: 0.25, until_step: 50}",
    ),
    "easgd, ScaLP": ("--exchange.name", "easgd", "--exchange.tau", "3", "--exchange.mode", "sync", *SCALP),
}


@pytest.fixture(autouse=True)
def model(tmp_path):
    shutil.copy(SUPPORT / "troubled.py", tmp_path)


@pytest.fixture(scope="module")
def uninterrupted():
    """The folders of runs that were never interrupted, by their options. Each is trained once."""
    return {}


def alive(run_dir):
    """Processes whose command line names the folder: the ranks, mpiexec and its helpers."""
    return [
        process for process in psutil.process_iter(["cmdline", "status"])
        if str(run_dir) in " ".join(process.info["cmdline"] or ()) and process.info["status"] != psutil.STATUS_ZOMBIE
    ]  # fmt: skip


def assert_nobody_left(run_dir):
    wait_until(lambda: not alive(run_dir))


@pytest.mark.parallel
@pytest.mark.parametrize("trouble", ["kill", "term"])
@pytest.mark.parametrize(
    ("exchange", "number"),
    [("none", 1), ("none", 2), ("sync, ScaLP", 1), *((name, 2) for name in EXCHANGES if name != "none")],
)
def test_an_interrupted_run_ends_bit_identical(exchange, number, trouble, train, tmp_path, uninterrupted):
    options = (*COMMON, *EXCHANGES[exchange], "--ranks", str(number))
    if options not in uninterrupted:
        assert train(*options, "--run_dir", str(tmp_path / "whole")).returncode == 0
        uninterrupted[options] = tmp_path / "whole"
    whole, broken = uninterrupted[options], tmp_path / "broken"

    first = train(*options, "--run_dir", str(broken), env={"TROUBLE": f"{trouble} {number - 1} 27"})
    killed_alone = trouble == "kill" and number == 1
    assert first.returncode == (-9 if killed_alone else 75), first.stderr
    assert_nobody_left(broken)
    assert json.loads((broken / "status.json").read_text())["state"] == ("running" if killed_alone else "stopped")

    second = train(*options, "--run_dir", str(broken))
    assert second.returncode == 0, second.stderr
    assert "resumed at epoch" in second.stdout
    assert identical.differences(whole, broken) == []


DRAWN = """
import torch

def load(rows):
    x = torch.rand(rows, 4, 5)
    return x, (x.mean((1, 2)) > 0.5).long()

class Lazy:
    def __init__(self, rows):
        self.x, self.y = load(rows)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, number):
        return self.x[number] + torch.rand(4, 5), self.y[number]
"""


@pytest.mark.parallel
@pytest.mark.parametrize("name", ["load", "Lazy"])
def test_data_of_ones_own_are_the_same_on_every_rank_and_when_resumed(name, train, tmp_path):
    (tmp_path / "drawn.py").write_text(DRAWN)
    options = ("--data.name", f"drawn:{name}", "--data.rows", "700", "--model.name", "troubled:build", "--ranks", "2")
    assert train(*options, "--epochs", "3", "--run_dir", "whole").returncode == 0
    first = train(*options, "--epochs", "3", "--run_dir", "broken", env={"TROUBLE": "term 1 11"})
    assert first.returncode == 75, first.stderr
    second = train(*options, "--epochs", "3", "--run_dir", "broken")
    assert "resumed at epoch" in second.stdout, second.stderr
    assert identical.differences(tmp_path / "whole", tmp_path / "broken") == []


@pytest.mark.parallel
def test_an_exception_in_one_rank_ends_all_with_its_message(train, tmp_path):
    run_dir = tmp_path / "run"
    done = train(*COMMON, "--ranks", "3", "--run_dir", str(run_dir), env={"TROUBLE": "raise 1 5"})
    assert done.returncode == 1
    assert "structlearn: rank 1: ValueError: the model has had enough" in done.stderr
    assert "Traceback" not in done.stderr
    assert "the model has had enough" in (run_dir / "logs" / "rank-0001.err").read_text()
    status = json.loads((run_dir / "status.json").read_text())
    assert status["state"] == "failed"
    assert "rank 1" in status["error"]
    assert_nobody_left(run_dir)


@pytest.mark.parallel
@pytest.mark.parametrize(("trouble", "code"), [("sleep 1 5", 1), ("freeze 1 20", 75)])
def test_a_rank_that_does_not_answer_is_named_and_nothing_hangs(trouble, code, train, tmp_path):
    """Before the first checkpoint there is nothing to resume from (1); after it there is (75)."""
    run_dir = tmp_path / "run"
    options = (*COMMON, "--compute.deadline_s", "15", "--ranks", "2", "--run_dir", str(run_dir))
    done = train(*options, env={"TROUBLE": trouble})
    assert done.returncode == code, done.stderr
    waited = re.search(r"rank 0: waited (\d+) s for another rank in: average gradients.*deadline_s: 15;", done.stderr)
    assert waited, done.stderr
    assert int(waited[1]) >= 15
    assert "rank 1 (" in done.stderr  # its last sign of life
    assert_nobody_left(run_dir)


@pytest.mark.parallel
def test_another_number_of_ranks_goes_on_and_changes_nothing_of_a_run_that_is_done(train, tmp_path):
    run_dir = tmp_path / "run"
    options = (*COMMON, "--run_dir", str(run_dir))
    assert train(*options, "--ranks", "2", env={"TROUBLE": "term 1 27"}).returncode == 75
    other = train(*options, "--json")
    assert other.returncode == 0, other.stderr
    assert "from a checkpoint of 2 ranks" in other.stderr
    before = identical.datasets(run_dir / "record.h5")
    again = train(*options, "--json", "--ranks", "2")
    assert again.returncode == 0, again.stderr
    assert "was done (epochs)" in again.stderr
    summary = json.loads(again.stdout.splitlines()[-1])
    assert summary == json.loads(other.stdout.splitlines()[-1])
    status = json.loads((run_dir / "status.json").read_text())
    assert status["state"] == "done"
    assert summary["world_size"] == status["world_size"] == 1
    assert identical.datasets(run_dir / "record.h5") == before


@pytest.mark.parallel
def test_the_best_network_so_far_goes_on_to_another_number_of_ranks(train, tmp_path):
    """After the first epoch the steps are so long that no later network is better."""
    schedule = ("--schedule", "{name: step, milestones: [1], factor: 1000.0}", "--optimizer.clip_norm", "1.0")
    options = (*COMMON, *EXCHANGES["persyn"], *schedule)
    whole, broken = tmp_path / "whole", tmp_path / "broken"
    assert train(*options, "--run_dir", str(whole), "--ranks", "2").returncode == 0
    stopped = train(*options, "--run_dir", str(broken), "--ranks", "2", env={"TROUBLE": "term 1 27"})
    assert stopped.returncode == 75, stopped.stderr
    done = train(*options, "--run_dir", str(broken), "--json")
    assert done.returncode == 0, done.stderr
    assert "from a checkpoint of 2 ranks" in done.stderr
    summary = json.loads(done.stdout.splitlines()[-1])
    assert (summary["epochs"], summary["world_size"], summary["answer_epoch"]) == (3, 1, 1)
    networks = [
        {name: value for name, value in found.items() if name.startswith("tensors/answer/")}
        for found in (identical.datasets(identical.last_checkpoint(each) / "shared.h5") for each in (whole, broken))
    ]
    assert networks[0] == networks[1] != {}


@pytest.mark.parallel
def test_a_finished_run_is_not_trained_again(train, tmp_path):
    options = (*COMMON, "--run_dir", str(tmp_path / "run"), "--json")
    first, second = train(*options), train(*options)
    assert json.loads(first.stdout.splitlines()[-1]) == json.loads(second.stdout.splitlines()[-1])
    assert "was done" in second.stderr


@pytest.mark.parallel
def test_a_stop_while_the_ranks_start_can_be_resumed(train, cold, tmp_path):
    """mpiexec is there, the ranks are importing: they end at once, and the run starts again."""
    run_dir = tmp_path / "run"
    options = (*COMMON, "--ranks", "2", "--run_dir", str(run_dir))

    def stop_early():
        until = time.monotonic() + PATIENCE_S
        while time.monotonic() < until:
            lines = {process: " ".join(process.info["cmdline"] or ()) for process in alive(run_dir)}
            started = [line for line in lines.values() if "-m structlearn.hpc.rank" in line and "mpiexec" not in line]
            if started:
                next(process for process, line in lines.items() if "-m structlearn.jobs train" in line).terminate()
                return
            time.sleep(0.01)

    stopper = threading.Thread(target=stop_early)
    stopper.start()
    first = train(*options, env=cold)
    stopper.join()
    assert first.returncode == 75, first.stderr
    assert "stopped while the ranks were starting" in first.stderr
    assert_nobody_left(run_dir)
    assert train(*options).returncode == 0
