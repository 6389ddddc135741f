"""A user's model, loss and Datasets train, score, resume and load in a run as they do in the plain loop."""

from functools import cache

import pytest
import torch

import structlearn
from structlearn.hpc.run_folder import read_status
from tests.parity.harness import (
    PROBE,
    differences,
    join_batches,
    read_order,
    selected_epoch,
    train_names,
    train_objects,
)
from tests.parity.plain_loop import SGD_OPTIONS, train_plainly, whole_split
from tests.parity.programs import PROGRAMS, build_program

pytestmark = pytest.mark.cpu
each_program = pytest.mark.parametrize("name", PROGRAMS)
each_way = pytest.mark.parametrize("train_run", [train_objects, train_names], ids=["objects", "names"])


@pytest.fixture(scope="module")
def order(tmp_path_factory):
    @cache
    def probe(accumulate=1):
        run_dir = tmp_path_factory.mktemp(PROBE) / "run"
        assert train_names(PROBE, run_dir, accumulate=accumulate) == "done"
        return read_order(run_dir)[0]

    return probe


@pytest.fixture
def run_dir(tmp_path):
    return tmp_path / "run"


def median_residual(outputs, targets):
    """No mean over batches gives it."""
    return (outputs - targets).median()


@each_program
@each_way
def test_a_run_equals_the_loop(train_run, name, run_dir, order):
    assert train_run(name, run_dir) == "done"
    assert differences(name, run_dir, train_plainly(build_program(name), order())) == {}


@each_program
@each_way
def test_a_run_that_resumes_within_an_epoch_equals_the_loop(train_run, name, run_dir, order):
    step = len(order()[0]) + 2
    assert train_run(name, run_dir, interrupt_at=step) == "stopped"
    assert step <= read_status(run_dir)["step"] < 2 * len(order()[0])
    assert train_run(name, run_dir, interrupt_at=step) == "done"
    assert differences(name, run_dir, train_plainly(build_program(name), order())) == {}


@each_program
def test_accumulated_gradients_equal_those_of_the_loop(name, run_dir, order):
    steps = order(accumulate=2)
    assert len(steps[0][0]) == 2
    if name == "ignore_index":  # batches count by their labeled pixels, as in one large batch
        steps = join_batches(steps)
    assert train_names(name, run_dir, accumulate=2) == "done"
    assert differences(name, run_dir, train_plainly(build_program(name), steps)) == {}


@pytest.mark.slow
def test_a_run_with_workers_equals_the_loop(run_dir, order):
    """Each worker imports torch, so this takes only the program whose Dataset changes after they have started."""
    assert train_names("set_epoch", run_dir, data={"workers": 2}) == "done"
    assert differences("set_epoch", run_dir, train_plainly(build_program("set_epoch"), order())) == {}


@pytest.mark.parametrize(
    ("name", "metrics", "key", "metric"),
    [
        ("classifier", [], "test_accuracy", lambda logits, labels: (logits.argmax(1) == labels).float().mean()),
        ("flat_targets", ["mae"], "test_mae", torch.nn.functional.l1_loss),
        ("flat_targets", [median_residual], "test_median_residual", median_residual),
    ],
    ids=["accuracy", "built-in", "custom"],
)
def test_a_metric_is_that_of_the_loops_outputs(name, metrics, key, metric, run_dir, order):
    program = build_program(name)
    history = train_plainly(program, order())
    assert train_objects(name, run_dir, metrics=metrics) == "done"
    status = read_status(run_dir)
    expected = float(metric(selected_epoch(status, history)["outputs"], whole_split(program, "test")[1]))
    assert [status[key], structlearn.evaluate(run_dir)[key]] == pytest.approx([expected] * 2, abs=1e-5)
    assert differences(name, run_dir, history) == {}


def test_the_comparison_notices_a_rate_that_is_a_thousandth_higher(run_dir, order):
    optimizer = {"name": "sgd", **SGD_OPTIONS, "lr": 1.001 * SGD_OPTIONS["lr"]}
    assert train_names("classifier", run_dir, optimizer=optimizer) == "done"
    history = train_plainly(build_program("classifier"), order())
    assert set(differences("classifier", run_dir, history)) == {"weights", "reported", "load", "evaluate"}
