"""ScaLP warns if its pruning ends while many units are on their way out. Here their weights are set, not trained."""

import copy

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods

WIDTH, UNTIL = 20, 6


def start(**options):
    model = nn.Sequential(nn.Linear(4, WIDTH), nn.ReLU(), nn.Linear(WIDTH, 3))
    run = structlearn.prepare(model, methods.scalp(**{"until_epoch": UNTIL, **options}), example=torch.randn(2, 4))
    run.optimizer()
    return run


def warned_epochs(run, caplog, units, factor, epochs=range(1, UNTIL + 3)):
    """Let the last `units` lose a factor of their outgoing weights in each epoch, and return the epochs that warn."""
    layer, warned = run.model[-1], []
    for epoch in epochs:
        sizes = torch.ones(layer.in_features, device=layer.weight.device)
        sizes[WIDTH - units :] = factor**epoch
        with torch.no_grad():
            layer.weight.copy_(sizes / layer.scale)
        caplog.clear()
        run.end_epoch(0.0)
        warned += [epoch for message in caplog.messages if "settled" in message]
    return warned


@pytest.mark.parametrize(
    ("units", "factor", "warns"),
    [
        pytest.param(12, 0.6, True, id="most shrink, and none has gone yet"),
        pytest.param(4, 0.6, False, id="few shrink"),
        pytest.param(20, 0.9, False, id="all drift, far above the threshold"),
        pytest.param(12, 0.25, False, id="the unused ones have just gone"),
        pytest.param(12, 1.5, False, id="some grow"),
    ],
)
def test_a_loop_warns_once_if_many_more_units_would_go(units, factor, warns, caplog):
    assert warned_epochs(start(), caplog, units, factor) == ([UNTIL] if warns else [])


def test_the_warning_names_a_later_end(caplog):
    warned_epochs(start(), caplog, 12, 0.6, range(1, UNTIL + 1))
    assert f"until_epoch: {3 * UNTIL}" in caplog.text


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"every_epochs": 2, "until_epoch": 7}, [6]),
        ({"every_epochs": 6}, []),
        ({"until_epoch": None}, []),
        ({"threshold": 0}, []),
    ],
)
def test_the_last_cut_warns_if_there_is_a_trend_and_a_threshold(options, expected, caplog):
    assert warned_epochs(start(**options), caplog, 12, 0.6) == expected


def test_a_loop_that_resumes_in_its_last_epoch_of_pruning_warns_too(caplog):
    first, resumed = start(), start()
    warned_epochs(first, caplog, 12, 0.6, range(1, UNTIL))
    resumed.load_state_dict(copy.deepcopy(first.state_dict()))
    assert warned_epochs(resumed, caplog, 12, 0.6, [UNTIL]) == [UNTIL]
