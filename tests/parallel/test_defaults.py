"""Defaults train: one run for each that once did not, with a floor well below what it reaches today.

``tests/stress/defaults`` measures all of them, and all pairs.
"""

import json

import pytest

REGULARIZERS = "[{name: dropout, rate: 0.2}, {name: shade}, {name: reve}]"
MAXMIN = ("--model.activation", "maxmin")
ALONE = {
    "scala": (0.88, "--pruning.name", "scala"),
    "scalp": (0.88, "--pruning.name", "scalp"),
    "scala-adam": (0.93, "--pruning.name", "scala", "--optimizer.name", "adam"),
    "variational": (0.93, "--regularizers", "[{name: variational}]"),
    "l2": (0.93, "--penalties", "[{name: l2}]"),
    "group_lasso": (0.93, "--penalties", "[{name: group_lasso}]"),
    "dropconnect": (0.9, "--regularizers", "[{name: dropconnect}]", *MAXMIN),
    "alrao-maxmin-shade": (0.93, "--optimizer.name", "alrao", "--regularizers", "[{name: shade}]", *MAXMIN),
    "alrao-scalp": (
        0.9, "--optimizer.name", "alrao", "--pruning.name", "scalp", "--penalties", "[{name: l2}]",
        "--regularizers", "[{name: input_noise}]", *MAXMIN, "--seed", "2",
    ),
}  # fmt: skip
TOGETHER = {
    "downpour": (0.93, "--exchange", "{name: downpour, tau: 10}"),
    **{
        f"alrao-{name}": (
            0.88, "--optimizer.name", "alrao", "--regularizers", REGULARIZERS, *MAXMIN, "--exchange", exchange,
        )
        for name, exchange in (("sync", "{name: sync}"), ("gossip", "{name: gossip, rho: 0.1}"))
    },
}  # fmt: skip


def accuracy(train, *options, sgd=True):
    ended = train("--data.name", "digits", "--epochs", "10", "--run_dir", "run", "--json", *options, sgd=sgd)
    assert ended.returncode == 0, ended.stderr
    summary = json.loads(ended.stdout.splitlines()[-1])
    assert "failed" not in summary
    return summary["test_accuracy"]


@pytest.mark.parametrize("name", ALONE)
def test_a_method_trains_with_its_defaults(name, train):
    floor, *options = ALONE[name]
    assert accuracy(train, *options) > floor


@pytest.mark.parallel
@pytest.mark.parametrize("name", TOGETHER)
def test_two_ranks_train_with_the_defaults_of_their_exchange(name, train):
    floor, *options = TOGETHER[name]
    assert accuracy(train, "--ranks", "2", *options) > floor


@pytest.mark.parallel
def test_a_parameter_server_trains_with_the_default_optimizer(train):
    options = ("--ranks", "2", "--exchange", "{name: downpour, tau: 10}", "--model.widths", "[32]")
    assert accuracy(train, *options, sgd=False) > 0.88
