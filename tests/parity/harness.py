"""Trains a program as a run, and compares the run with the plain loop.

A run shuffles in its own way. So a probe run records its order of samples, and the loop repeats that order.
"""

import json
import signal
from pathlib import Path

import torch
from torch import nn

import structlearn
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.methods.loss_parameters import is_loss_parameter
from structlearn.hpc.rank import run_rank
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.stop_signals import StopRequest
from tests.parity.plain_loop import SGD_OPTIONS, call_model, whole_split
from tests.parity.programs import ROWS, SIZES, Program, build_program, pairs

EPOCHS, BATCH_SIZE, EVALUATION_BATCH_SIZE = 3, 8, 5
TOLERANCES = {torch.float32: 2e-5, torch.float64: 1e-11}
PROBE = "probe"
PROBED_BATCHES = []


class Probe(nn.Linear):
    """Its input is the number of a row."""

    def forward(self, rows):
        PROBED_BATCHES.append(rows.flatten().long().tolist())
        return super().forward(rows / ROWS)


class RecordOrder(structlearn.Callback):
    def __init__(self):
        self.order = [[] for _ in range(EPOCHS)]

    def on_step_start(self, context):
        PROBED_BATCHES.clear()

    def on_step_end(self, context):
        self.order[context.epoch - 1].append(PROBED_BATCHES.copy())

    def on_train_end(self, context):
        (context.run_dir / f"order-{context.rank}.json").write_text(json.dumps(self.order))


class RecordWeights(structlearn.Callback):
    """Saves each epoch's weights, and may press Ctrl-C in one step."""

    def __init__(self, interrupt_at=None):
        self.interrupt_at = interrupt_at

    def on_step_end(self, context):
        if context.step == self.interrupt_at:
            signal.raise_signal(signal.SIGINT)

    def on_epoch_end(self, context):
        if context.rank == 0:
            state = {name: each for name, each in context.model.state_dict().items() if not is_loss_parameter(name)}
            torch.save(state, context.run_dir / f"weights-{context.epoch}.pt")


def _build(name):
    if name == PROBE:
        return Program(Probe(1, 2), pairs(torch.arange(float(ROWS))[:, None], torch.arange(ROWS) % 2))
    return build_program(name)


def build_model(program):
    return _build(program).model


def build_data(program):
    return _build(program).data


def _path(thing):
    module = "torch.nn" if getattr(nn, thing.__name__, None) is thing else thing.__module__
    return f"{module}:{thing.__name__}"


def _keys(name, run_dir, interrupt_at):
    """Return the keys that say what the loop does. None of them switches a convenience off."""
    recorder = {"name": _path(RecordWeights), "interrupt_at": interrupt_at}
    return {
        "run_dir": str(run_dir),
        "epochs": EPOCHS,
        "optimizer": {"name": "sgd", **SGD_OPTIONS},
        "evaluation": {"batch_size": EVALUATION_BATCH_SIZE},
        "callbacks": [{"name": _path(RecordOrder)} if name == PROBE else recorder],
    }


def train_objects(name, run_dir, *, interrupt_at=None, data=(), **keys):
    """Give a program's objects to ``structlearn.train``, and return the run's state."""
    program = _build(name)
    objects = {"model": program.model, "data": {"name": program.data, "batch_size": BATCH_SIZE, **dict(data)}}
    if program.loss:
        objects["loss"] = program.build_loss()
    try:
        structlearn.train(_keys(name, run_dir, interrupt_at) | objects | keys, progress="none")
    except KeyboardInterrupt:
        if interrupt_at is None:
            raise
    return read_status(run_dir)["state"]


def train_names(name, run_dir, *, interrupt_at=None, data=(), **keys):
    """Name a program as a YAML file does, train it as a rank in this process, and return the run's state."""
    program, stop = _build(name), StopRequest()
    names = {
        "model": {"name": _path(build_model), "program": name},
        "data": {"name": _path(build_data), "program": name, "batch_size": BATCH_SIZE, **dict(data)},
    }
    if program.loss:
        names["loss"] = {"name": _path(program.loss), **program.loss_options}
    before = signal.signal(signal.SIGINT, lambda *_: setattr(stop, "requested", True))
    try:
        run_rank(resolve_config(_keys(name, run_dir, interrupt_at) | names | keys), stop, progress="none")
    finally:
        signal.signal(signal.SIGINT, before)
    return read_status(run_dir).get("state")


def read_order(run_dir):
    """Return each rank's order from a probe's folder. Only the rows that fill no last step may be left out."""
    orders = [json.loads(file.read_text()) for file in sorted(Path(run_dir).glob("order-*.json"))]
    step_size = len(orders) * len(orders[0][0][0]) * BATCH_SIZE
    for epoch in zip(*orders, strict=True):
        batches = [batch for steps in epoch for step in steps for batch in step]
        rows = [row for batch in batches for row in batch]
        assert {len(batch) for batch in batches} == {BATCH_SIZE}
        assert len(rows) == len(set(rows)) == SIZES["train"] - SIZES["train"] % step_size
        assert max(rows) < SIZES["train"]
    return orders


def join_batches(*orders):
    """Return the order in which each step is one batch, of the rows of all its batches and ranks."""
    return [
        [[[row for batches in step for rows in batches for row in rows]] for step in zip(*epoch, strict=True)]
        for epoch in zip(*orders, strict=True)
    ]


def selected_epoch(status, history):
    """Return the loop's entry for the epoch whose model the run has selected."""
    return history[status.get("answer_epoch", EPOCHS) - 1]


def differences(name, run_dir, history):
    """Return what differs between a finished run and the loop's history, with torch's description of it."""
    program, status, found = build_program(name), read_status(run_dir), {}
    selected = selected_epoch(status, history)
    losses = {key: float(loss) for key, loss in selected["losses"].items()}
    with torch.no_grad():
        outputs = call_model(structlearn.load(run_dir), whole_split(program, "test"))
    evaluated = structlearn.evaluate(run_dir)
    comparisons = {
        "weights": (
            [torch.load(run_dir / f"weights-{epoch + 1}.pt") for epoch in range(EPOCHS)],
            [epoch["weights"] for epoch in history],
        ),
        "reported": ({key: status[key] for key in losses}, losses),
        "load": (outputs, selected["outputs"]),
        "evaluate": ({key: evaluated[key] for key in losses}, losses),
    }
    if program.loss:  # a custom loss selects the epoch
        comparisons["selection"] = losses["valid_loss"], min(float(epoch["losses"]["valid_loss"]) for epoch in history)
    tolerance = TOLERANCES[selected["losses"]["test_loss"].dtype]
    for what, (actual, expected) in comparisons.items():
        try:
            torch.testing.assert_close(actual, expected, rtol=tolerance, atol=tolerance / 10)
        except AssertionError as error:
            found[what] = str(error)
    return found
