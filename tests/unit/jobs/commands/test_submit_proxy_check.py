"""What ``submit`` refuses of a proxy, what it warns of, and how it shows the trials."""

import pytest

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.commands.submit import submit_sweep
from tests.support.study_lab import Lab

RATE = {"tune": {"optimizer.lr": [0.1]}}
LOCAL = {"exchange": {"name": "local_sgd"}}
PERIOD = LOCAL | {"optimizer.lr": 0.1, "tune": {"exchange.tau": [2, 8]}}
RANKS = ("--resources.ranks", "4")
ONE_RANK = {"resources.ranks": 1, "accumulate": 4}
STEP = {"schedule": {"name": "step", "milestones": [3, 6]}, "optimizer.lr": 0.1}
FACTOR = STEP | {"tune": {"schedule.factor": [0.1, 0.5]}}
TEN_STEPS = {"epochs": 1, "data.train_size": 100}


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return Lab(tmp_path, monkeypatch)


def send(lab, variant, proxy, words, **more):
    lab.send(*words, variants={"A": variant}, tuning={"proxy": proxy}, seeds=1, **more)


@pytest.mark.parametrize(
    ("variant", "proxy", "words", "key"),
    [
        (PERIOD, ONE_RANK, RANKS, "exchange.tau"),
        (LOCAL | {"tune": ["exchange.tau"]}, ONE_RANK, RANKS, "exchange.tau"),
        (PERIOD, {"exchange.name": "sync"}, RANKS, "exchange.tau"),
        (RATE, TEN_STEPS, ("--schedule.warmup_steps", "11"), "warmup_steps"),
        ({"tune": ["optimizer.lr"]}, {"epochs": 1}, ("--schedule.warmup_steps", "500"), "warmup_steps"),
        (RATE, {"steps": 10}, ("--schedule.warmup_steps", "11"), "warmup_steps"),
        (RATE, TEN_STEPS, ("--schedule.name", "wsd", "--schedule.decay_steps", "11"), "decay_steps"),
        (FACTOR, {"epochs": 3}, (), "schedule.factor"),
        (FACTOR, {"steps": 3}, (), "schedule.factor"),
        (STEP | {"tune": ["schedule.factor"]}, {"epochs": 3}, (), "schedule.factor"),
        (STEP | {"tune": {"schedule.milestones": [[3], [5]]}}, {"epochs": 3}, (), "schedule.milestones"),
    ],
)
def test_a_proxy_whose_trials_would_fail_or_tie_is_refused_by_name(lab, variant, proxy, words, key):
    with pytest.raises(ConfigError) as error:
        send(lab, variant, proxy, words)
    assert all("sweep.tuning.proxy" in problem and key in problem for problem in error.value.problems)
    assert not lab.folder.path.exists()


def test_the_proxy_is_not_blamed_for_a_mistake_of_the_file(lab):
    with pytest.raises(ConfigError, match="batch_size") as error:
        send(lab, RATE, {"epochs": 1}, ("--data.batch_size", "0"))
    assert "sweep.tuning.proxy" not in str(error.value)


@pytest.mark.parametrize(
    ("variant", "proxy", "words", "facts"),
    [
        (RATE, {"resources.ranks": 1}, RANKS, ["of 10, and the winners of 40"]),
        (RATE, ONE_RANK, RANKS, []),
        (FACTOR, {"epochs": 4}, (), []),
        (STEP | RATE, {"epochs": 3}, (), []),
        (RATE | LOCAL, ONE_RANK, RANKS, ["exchange"]),
        (PERIOD, {"resources.ranks": 2, "data.batch_size": 20}, RANKS, []),
        (RATE, TEN_STEPS, ("--schedule.warmup_steps", "10"), ["warm-up"]),
        (RATE, TEN_STEPS, ("--schedule.warmup_steps", "9"), []),
        (RATE, {"epochs": 2}, ("--schedule.warmup_epochs", "2"), ["warm-up"]),
        (RATE, {"steps": 50, "evaluation.every_steps": 50}, ("--schedule.warmup_epochs", "1"), ["warm-up"]),
    ],
)
def test_a_proxy_that_shifts_the_best_value_gets_one_warning(lab, capsys, variant, proxy, words, facts):
    send(lab, variant, proxy, words, dry_run=True)
    lines = [line for line in capsys.readouterr().err.splitlines() if "proxy" in line]
    assert len(lines) == len(facts)
    assert all("sweep.tuning.proxy" in line and fact in line for line, fact in zip(lines, facts, strict=True))


def test_a_sweep_that_has_begun_with_a_refused_proxy_finishes(lab, monkeypatch, capsys):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("structlearn.jobs.commands.submit.review_proxy", lambda *_: [])
        send(lab, PERIOD, ONE_RANK, RANKS)
    send(lab, PERIOD, ONE_RANK, (*RANKS, "--sweep.seeds", "2"))
    assert "sweep.tuning.proxy" in capsys.readouterr().err
    assert lab.finish() == {"done": 4}
    lab.folder.tuning_file.unlink()
    send(lab, PERIOD, ONE_RANK, (*RANKS, "--sweep.seeds", "2"))
    assert lab.finish() == {"done": 4}


def test_a_begun_sweep_cannot_add_a_variant_that_its_proxy_does_not_serve(lab):
    send(lab, RATE, ONE_RANK, RANKS)
    with pytest.raises(ConfigError, match=r"sweep\.tuning\.proxy.*in B"):
        lab.send(*RANKS, variants={"A": RATE, "B": PERIOD}, tuning={"proxy": ONE_RANK}, seeds=1)


def test_a_dry_run_labels_trials_by_what_they_train(lab, capsys):
    send(lab, RATE, {"steps": 5, "model.widths": [4]}, (), grid={"model.widths": [[8], [16]]}, dry_run=True)
    capsys.readouterr()
    submit_sweep(lab.file, (), "slurm", dry_run=True, as_json=False)
    (line,) = [line for line in capsys.readouterr().out.splitlines() if "lr=0.1" in line]
    assert [word for word in line.split() if word.startswith(("widths=", "steps="))] == ["steps=5", "widths=4"]
