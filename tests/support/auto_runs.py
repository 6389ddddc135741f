"""Small runs with a Schedule-Free optimizer, on any ranks, and ways to make them diverge."""

import math
from types import SimpleNamespace

import torch
from torch import nn

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components

SMALL = {
    "epochs": 2,
    "answer": "last",
    "optimizer": {"name": "auto"},
    "model": {"name": "mlp", "widths": [24]},
    "data": {"name": "digits", "train_size": 1280, "batch_size": 16},
    "compute": {"threads": 1},
}
"""80 steps an epoch on one rank."""


class Run(SilentDisplay):
    """A run that is ready to train, from its checkpoint if it has one. It is its own display."""

    def __init__(self, run_dir, comm=None, **sections):
        self.comm, self.run_dir, self.messages = comm or SingleProcess(), run_dir, []
        given = {**SMALL, **sections, "run_dir": str(run_dir)}
        config = validate_config({key: value for key, value in given.items() if value is not None})
        if self.comm.rank == 0:
            freeze_config(config)
        self.comm.barrier("make the folder")
        self.stop = SimpleNamespace(requested=False)
        self.parts = build_components(config, self.comm, self.stop, lambda _: None)
        self.engine = Engine(self.parts)
        if (loaded := self.parts.checkpoints.load()) is not None:
            restore_checkpoint(self.engine, loaded)
        self.average = self.parts.training.average

    def message(self, text):
        self.messages.append(text)

    def said(self, words):
        return [each for each in self.messages if words in each]

    def train(self, stop_after=None):
        """Train to the end, or until a stop that is requested after a step."""
        after_step = self.parts.exchange.after_step

        def request(step):
            after_step(step)
            self.stop.requested = step >= (stop_after or math.inf)

        self.parts.exchange.after_step = request
        assert self.engine.run(self) == ("done" if stop_after is None else "stopped")
        self.comm.barrier("end the run")
        return self

    @property
    def epochs(self):
        columns = self.engine.state.record["epochs"].columns
        return {name: list(column) for name, column in columns.items() if name not in {"seconds", "train_seconds"}}

    @property
    def answer(self):
        return load_finished_run(self.run_dir).model

    def assert_same_bits(self, other):
        assert repr(self.epochs) == repr(other.epochs)
        torch.testing.assert_close(self.answer.state_dict(), other.answer.state_dict(), rtol=0, atol=0)

    def assert_recovered(self, times, accuracy=0.8):
        assert self.engine.state.progress.ended_by == "epochs"
        assert self.comm.rank or len(self.said("had diverged")) == times, self.messages
        assert all(0 < each < 10 for name in ("train_loss", "valid_loss") for each in self.epochs[name]), self.epochs
        assert self.epochs["valid_accuracy"][-1] > accuracy, self.epochs


@torch.no_grad()
def spoil(model, factor):
    for each in model.parameters():
        each.mul_(float(factor))


class Spoil:
    """A callback that multiplies one rank's weights by a factor, after a step or before an epoch."""

    def __init__(self, factor, step=0, epoch=0, rank=0):
        self.factor, self.step, self.epoch, self.rank = factor, step, epoch, rank

    def on_epoch_start(self, context):
        if (context.rank, context.epoch) == (self.rank, self.epoch):
            spoil(context.model, self.factor)

    def on_step_end(self, context):
        if (context.rank, context.step) == (self.rank, self.step):
            spoil(context.model, self.factor)


def nan_loss(outputs, _targets):
    return outputs.mean() * math.nan


class Branches(nn.Module):
    """A network with a scalar parameter, and a layer that only the ranks with ``uses_extra`` train."""

    uses_extra = True

    def __init__(self, input_shape, outputs):
        super().__init__()
        self.main, self.extra = (nn.Linear(math.prod(input_shape), outputs) for _ in range(2))
        self.gain = nn.Parameter(torch.tensor(1.0))

    def forward(self, images):
        flat = images.flatten(1)
        return self.gain * self.main(flat) + (self.extra(flat) if self.uses_extra else 0)


class Float64MLP(nn.Sequential):
    """A network that computes in float64, for comparisons that rounding would spoil."""

    def __init__(self, input_shape, outputs):
        super().__init__(nn.Linear(math.prod(input_shape), 96), nn.Tanh(), nn.Linear(96, outputs))
        self.double()

    def forward(self, images):
        return super().forward(images.flatten(1).double())
