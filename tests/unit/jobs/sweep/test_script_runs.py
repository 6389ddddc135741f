"""A sweep file with a command becomes script runs; what could not work is refused at submit."""

import os
import sys
from pathlib import Path

import pytest

from structlearn.analysis.logged_values import implied_mode
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.loading import load_config
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.file.expansion import load_sweep, load_sweep_source
from structlearn.jobs.sweep.file.halving_rule import Halving
from structlearn.jobs.sweep.search.halving.promotion import Trial, apply_halving_rule
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from structlearn.jobs.sweep.state.trainings import Trainings


@pytest.fixture
def expand(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    Path("train.py").write_text("width = 1\n")

    def load(text, *overrides):
        Path("sweep.yaml").write_text(f"run_dir: runs\n{text}\n")
        return load_sweep(Path("sweep.yaml"), overrides)

    return load


def arguments(expanded):
    return [" ".join(run.launch.words[2:]) for run in expanded.runs]


def test_grid_zip_exclude_seeds_and_resources_vary(expand):
    expanded = expand(
        "command: python train.py {lr} {a}{b} {seed}\n"
        "sweep: {grid: {lr: [1e-3, 1]}, zip: {a: [x, y], b: [1, 2], resources.ranks: [1, 2]}, seeds: [7],\n"
        "        exclude: [{lr: 1, a: y}]}"
    )
    assert arguments(expanded) == ["0.001 x1 7", "0.001 y2 7", "1 x1 7"]
    assert [run.resources.ranks for run in expanded.runs] == [1, 2, 1]


def test_keys_and_values_are_taken_as_typed(expand):
    text = (
        "command: python train.py {optimizer.name} {optimizer.Learning-Rate} {steps} {epochs} {data} {tag}\n"
        "optimizer: {name: SGD, Learning-Rate: 1}\nepochs: 3\nsteps: 5\ndata: 010\n"
        "sweep: {grid: {optimizer.name: [AdamW, null], tag: [null]}}"
    )
    assert arguments(expand(text)) == ["AdamW 1 5 3 010 null", "SGD 1 5 3 010 null"]
    changed = expand(text, "--steps", "6", "--optimizer.Learning-Rate=2", "--sweep.grid.optimizer.name", "[no]")
    assert arguments(changed) == ["no 2 6 3 010 null"]


def test_more_draws_keep_the_earlier_runs(expand):
    text = "command: python train.py {opt.lr}\nsweep: {random: {opt: {lr: {log_uniform: [1e-4, 1]}}}, runs: 3}"
    few, more = ([run.id for run in each.runs] for each in (expand(text), expand(text, "--sweep.runs", "5")))
    assert (more[:3], len(set(more))) == (few, 5)


def test_the_id_hashes_words_values_and_ranks_only(expand):
    def run_id(*overrides):
        return expand("command: python train.py {lr}\nlr: 1", *overrides).runs[0].id

    assert run_id() == "417abca3f05a"  # stored sweeps depend on it
    same = (
        ["--command", "[python, train.py, {lr}]"],
        ["--run_dir", "b"],
        ["--launcher", "none"],
        ["--monitor", "loss"],
    )
    assert {run_id(*each) for each in same} == {run_id()}
    other = (["--command", "python train.py -x {lr}"], ["--lr", "2"], ["--resources.ranks", "2"], [])
    assert len({run_id(*each) for each in other}) == 4


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("command: no-such-program", "no such program on the PATH"),
        ("command: train.py", r"write \./train.py or python train.py"),
        ("command: ./train.py", "not executable"),
        ("command: python -u -W ignore trian.py", "trian.py: no such file"),
        ("command: bash -eu -o pipefail run.sh", "run.sh: no such file"),
        ("command: torchrun --nproc-per-node 2 trian.py", "trian.py: no such file"),
        ("command: python -m no_such_module.train", "has no module no_such_module"),
        ("command: srun python train.py", "leave it out"),
        ("command: torchrun train.py\nlauncher: srun", "starts its ranks itself"),
        ("command: python train.py\nlauncher: deepspeed", "launcher: got"),
        ("command: python train.py {rate}\nrates: 1", r"{rate} has no key; did you mean {rates}\?"),
        ("command: python train.py\nsweep: {grid: {lr: [1]}}", "lr: the command has no placeholder"),
        ("command: python train.py\nsweep: {seeds: 2}", "seed: the command has no placeholder"),
        ("command: python train.py\nsweep: {grid: {epochs: [1, 2]}}", "epochs: the command has no placeholder"),
        ("command: python train.py {a.b}\na: {b: 1, c: 2}", "a.c: the command has no placeholder"),
        ("command: python train.py\nresource: {ranks: 2}", "did you mean resources"),
        ("command: python train.py {monitor}\nmonitor: loss", "a key of structlearn itself"),
        ('command: python train.py {x}\nx: "a\\0"', "null character"),
        ("command: python train.py\nsweep: {halving: {metric: regret}}", "sweep.halving.mode: missing"),
        ("command: python train.py\nepochs: 1\nsweep: {halving: {}}", "none would pause"),
        ("command: python train.py\nmonitor: f1\nsweep: {halving: {metric: loss}}", "by their monitor"),
        ("sweep: {halving: {mode: max}}", "it is for scripts"),
        ("comand: python train.py", "did you mean command"),
    ],
)
def test_mistakes_are_found_at_submit(expand, text, message):
    with pytest.raises(ConfigError, match=message):
        expand(text)


def test_a_program_may_come_with_the_setup_of_the_job(expand):
    assert expand("command: from-a-module\nresources: {setup: [module load it]}").runs[0].launch.words == [
        "from-a-module"
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("sweep: {halving: {}}", ("valid_loss", "min")),
        ("sweep: {halving: {metric: val/acc}}", ("val/acc", "max")),
        ("sweep: {halving: {metric: regret, mode: min}}", ("regret", "min")),
        ("monitor: {name: reward, mode: max}\nsweep: {halving: {}}", ("reward", "max")),
    ],
)
def test_halving_and_its_runs_share_metric_and_direction(expand, text, expected):
    expanded = expand(f"command: python train.py\n{text}")
    (run,) = expanded.runs
    assert (expanded.halving.metric, expanded.halving.mode) == (run.launch.monitor, run.launch.mode) == expected


def test_halving_without_a_length_goes_rung_by_rung():
    rule, trials = Halving(metric="score", mode="max"), {str(n): Trial(str(n), str(n), 0) for n in range(9)}
    while due := apply_halving_rule(rule, trials.values()).due:
        name, rung = next(iter(due.items()))
        trial = trials[name]
        trial.epoch, trial.state = min(rung, 20), "done" if rung > 20 else "paused"
        trial.scores.append([-int(name), 0.0])
    assert [trial.epoch for trial in trials.values()] == [20, 3, 3, 1, 1, 1, 1, 1, 1]


def test_a_dry_run_shows_the_commands(expand, capsys):
    expand("command: A={x} python train.py {--x}\nx: a b")
    submit_sweep(Path("sweep.yaml"), ["--launcher", "torchrun"], "slurm", dry_run=True, as_json=False)
    shown = capsys.readouterr().out
    assert "A='a b' python train.py --x 'a b'\n" in shown
    assert "started by torchrun" in shown
    assert not Path("runs").exists()


def test_commands_for_trainings_say_that_it_is_a_script_run(expand):
    (run,) = expand("command: python train.py").runs
    run.freeze()
    with pytest.raises(ConfigError, match="this is a script run"):
        load_frozen_config(Path("runs", run.id))
    with pytest.raises(ConfigError, match="the file of a script run"):
        load_config(Path("runs", run.id, "config.yaml"))


@pytest.mark.parametrize(
    "name",
    ["val_loss", "val/acc", "valid_accuracy", "eval_f1", "val-mae", "error", "grad_accum", "neg_log_loss", "acc_drop"],
)
def test_a_name_implies_the_same_direction_at_submit_and_in_the_report(expand, name):
    try:
        mode = expand(f"command: python train.py\nmonitor: {name}").runs[0].launch.mode
    except ConfigError:
        mode = ""
    assert mode == implied_mode(name)


def test_a_negated_error_is_maximized_and_a_doubtful_name_needs_a_mode(expand):
    (run,) = expand("command: python train.py\nmonitor: valid_neg_mean_squared_error").runs
    assert run.launch.mode == "max"
    with pytest.raises(ConfigError, match=r"monitor\.mode"):
        expand("command: python train.py\nmonitor: accuracy_drop")


@pytest.mark.parametrize(("name", "mode"), [("neg_loss", "min"), ("neg_mean_squared_error", "max")])
def test_a_sweep_that_began_with_a_guessed_direction_keeps_its_runs_and_warns(expand, name, mode):
    (begun,) = expand(f"command: python train.py\nmonitor: {{name: {name}, mode: min}}").runs
    begun.freeze()
    SweepFolder(Path("runs")).add_runs([begun])
    Path("runs", begun.id, "status.json").write_text('{"state": "done"}')
    expanded = expand(f"command: python train.py\nmonitor: {name}")
    assert [(run.id, run.launch.mode) for run in expanded.runs] == [(begun.id, mode)]
    trainings, source = (
        Trainings(SweepFolder(Path("runs")), lambda: expanded.runs),
        load_sweep_source(Path("sweep.yaml")),
    )
    found = [trainings.find(run, source) for run in expanded.runs]
    (message,) = [*expanded.kind.warnings(expanded.runs), *trainings.describe(found)]
    assert name in message
