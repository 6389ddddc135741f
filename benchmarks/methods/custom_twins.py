"""Time of a step with each kind of custom code, over that of its built-in twin, which does the same work.

    python -m benchmarks.methods.custom_twins [--rounds 15] [--only WORD] [--cpu-time]

Both sides are whole runs of the engine on the digits, with an MLP of 96 and 96 units and batches of 32. Its steps are
so short that any cost on the host shows. The sides take turns after each epoch of 12 steps, because the speed of a
virtual machine changes within a second. A round is six epochs of each. The steps and the end of the epoch, which
evaluates and records, are timed apart. The benchmark fails unless twins end with the same training loss.

A callback and a pruner have no twin, so these two do nothing, beside a run without them. The first row has the same run
on both sides, and shows the noise. torch's optimizers without `fused: true` do the same arithmetic in more kernels.
"""

import json
import math
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import structlearn
from benchmarks.measure import (
    format_median,
    format_ratio,
    format_table,
    interleave,
    is_rank,
    make_parser,
    pin_rank,
    pin_to_one_core,
    publish_table,
    run_on_ranks,
)
from benchmarks.training.loop import NoStop
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.run import build_components
from structlearn.methods.method import Method, Setting
from structlearn.methods.options import section
from structlearn.penalties import penalise
from structlearn.penalties.network_penalty import NetworkPenalty
from structlearn.regularizers import LabelSmoothing
from structlearn.torch_utils.restore_state import override_attribute

HERE = "benchmarks.methods.custom_twins"
STEPS_PER_EPOCH, EPOCHS_PER_ROUND, BATCH = 12, 6, 32
SMOOTHING, STRENGTH, TAU = 0.1, 1e-5, 4


@section
class Smoothing(Method):
    """The regularizer of `label_smoothing`."""

    def attach(self, model: nn.Module, setting: Setting) -> LabelSmoothing:
        """Return it."""
        return LabelSmoothing(model, SMOOTHING)


@section
class Penalty(Method):
    """The step hook of the penalty `l2`."""

    def act(self, model: nn.Module, setting: Setting) -> NetworkPenalty:
        """Return it."""
        return penalise(model, "l2", strength=STRENGTH)


class Classification:
    """The task of a classifier."""

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        """Return the cross-entropy."""
        inputs, targets = batch
        return cross_entropy(model(inputs), targets)


def norm(weights: Tensor) -> Tensor:
    """Return the scores of the criterion `norm`."""
    norms = weights.abs().sum(1)
    return norms / norms.sum()


class KeepAll(structlearn.CustomPruner):
    """A pruner that removes nothing."""

    def plan(self, epoch: int) -> None:
        """Keep all units."""


class Idle(structlearn.Callback):
    """A callback that is called in each step."""

    def on_step_end(self, context: object) -> None:
        """Do nothing."""


class AllReduce(structlearn.CustomExchange):
    """The exchange `sync`."""

    is_replicated = True

    def after_backward(self) -> None:
        """Average the gradients."""
        self.set_gradients(self.all_reduce(self.get_gradients(), op="mean"))


class LocalSgd(structlearn.CustomExchange):
    """The exchange `local_sgd`, without compression."""

    def after_step(self) -> None:
        """Average the weights, if that is due."""
        if self.step % TAU == 0:
            self.set_weights(self.all_reduce(self.get_weights(), op="mean"))


class Twins(NamedTuple):
    """Two ways to write a run. `tolerance` is the relative difference of their losses that rounding may cause."""

    name: str
    built_in: dict[str, Any]
    custom: dict[str, Any]
    ranks: int = 1
    tolerance: float = 0.0


SGD, ADAMW = {"lr": 0.002, "momentum": 0.9}, {"lr": 0.0001, "weight_decay": 0.01}
MLP, BUDGET = {"widths": [96, 96]}, {"name": "budget", "flops": 0.5, "distill": False}
RUN = {
    "model": {"name": "mlp", **MLP},
    "optimizer": {"name": "sgd", **SGD},
    "exchange": {"name": "sync"},
}
BY_NAME = {"optimizer": {"name": "adamw", **ADAMW}}
BY_CLASS = {"optimizer": {"name": "torch.optim:AdamW", "fused": True, **ADAMW}}
SGD_BY_CLASS = {"optimizer": {"name": "torch.optim:SGD", "fused": True, **SGD}}
ROUNDING = 1e-3
TWINS = [
    Twins("nothing: the same run twice", {}, {}),
    Twins("optimizer: AdamW, fused", BY_NAME, BY_CLASS),
    Twins("optimizer: SGD, fused", {}, SGD_BY_CLASS),
    Twins("optimizer: AdamW, not fused", BY_NAME, {"optimizer": {"name": "torch.optim:AdamW", **ADAMW}}, 1, ROUNDING),
    Twins("optimizer: SGD, not fused", {}, {"optimizer": {"name": "torch.optim:SGD", **SGD}}, 1, ROUNDING),
    Twins(
        "regularizer: label smoothing",
        {"regularizers": [{"name": "label_smoothing", "rate": SMOOTHING}]},
        {"regularizers": [{"name": f"{HERE}:Smoothing"}]},
    ),
    Twins(
        "step hook: the penalty l2",
        {"penalties": [{"name": "l2", "strength": STRENGTH}]},
        {"regularizers": [{"name": f"{HERE}:Penalty"}]},
    ),
    Twins(
        "criterion of budget: norm",
        {"pruning": {**BUDGET, "criterion": "norm"}},
        {"pruning": {**BUDGET, "criterion": f"{HERE}:norm"}},
    ),
    Twins("pruner that keeps all units", {}, {"pruning": {"name": f"{HERE}:KeepAll"}}),
    Twins("loss: cross-entropy", {}, {"loss": {"name": "torch.nn:CrossEntropyLoss"}}),
    Twins("task: classification", {}, {"task": {"name": f"{HERE}:Classification"}}),
    Twins("model: the MLP", {}, {"model": {"name": "structlearn.models.mlp:mlp", **MLP}}),
    Twins(
        "schedule: cosine",
        {"schedule": {"name": "cosine", "interval": "step"}},
        {"schedule": {"name": "torch.optim.lr_scheduler:CosineAnnealingLR"}},
        tolerance=ROUNDING,
    ),
    Twins("callback that does nothing", {}, {"callbacks": [{"name": f"{HERE}:Idle"}]}),
    Twins("optimizer: AdamW, fused", BY_NAME, BY_CLASS, ranks=2),
    Twins("optimizer: SGD, fused", {}, SGD_BY_CLASS, ranks=2),
    Twins("exchange: all-reduce", {}, {"exchange": {"name": f"{HERE}:AllReduce"}}, ranks=2),
    Twins(
        "exchange: uncompressed local SGD",
        {"exchange": {"name": "local_sgd", "tau": TAU}},
        {"exchange": {"name": f"{HERE}:LocalSgd"}},
        ranks=2,
    ),
]


class Side:
    """A run that trains one epoch at a time.

    Attributes:
        ends_ms: for each epoch, the milliseconds from its last step to its end.
    """

    def __init__(self, values: dict[str, Any], comm: Communicator, clock: Callable[[], float]) -> None:
        data = {"name": "digits", "batch_size": BATCH, "train_size": STEPS_PER_EPOCH * BATCH * comm.size}
        config = resolve_config({**RUN, "data": data, **values})
        if comm.rank == 0:
            freeze_config(config)
        comm.barrier("create the run's folder")
        self.engine, self._clock = Engine(build_components(config, comm, NoStop(), lambda _: None)), clock
        self.ends_ms: list[float] = []

    def train_epoch(self) -> float:
        """Train an epoch, and return the milliseconds of a step. The first, with its cold caches, is left out."""
        engine, step_ends = self.engine, list[float]()
        with override_attribute(engine.reporter, "show_step", lambda: step_ends.append(self._clock())):
            engine._train_epoch()  # noqa: SLF001 - what is measured
        engine._end_epoch()  # noqa: SLF001 - as above
        self.ends_ms.append(1e3 * (self._clock() - step_ends[-1]))
        return 1e3 * (step_ends[-1] - step_ends[0]) / (len(step_ends) - 1)

    @property
    def loss(self) -> float:
        """The training loss of the last epoch."""
        return float(self.engine.state.record["epochs"].columns["train_loss"][-1])

    def close(self) -> None:
        """Complete the run's communication and its writes."""
        self.engine.components.exchange.close()
        self.engine.components.checkpoints.close(60)
        self.engine.components.record_file.flush_quietly()


def measure_twins(twins: Twins, comm: Communicator, rounds: int, clock: Callable[[], float]) -> str:
    """Train both sides, check their losses, and return their row of the table."""
    with tempfile.TemporaryDirectory() as own_folder, ExitStack() as stack:
        folder = Path(comm.all_gather(own_folder, "agree on a folder")[0])
        epochs = (rounds + 1) * EPOCHS_PER_ROUND + 1
        built_in, custom = (
            stack.enter_context(closing(Side({**values, "epochs": epochs, "run_dir": str(path)}, comm, clock)))
            for path, values in ((folder / "built-in", twins.built_in), (folder / "custom", twins.custom))
        )
        sides = {"built-in": built_in.train_epoch, "custom": custom.train_epoch}
        steps_ms = interleave(sides, epochs - 1)  # the last one would save the model
        stack.close()
        comm.barrier("remove the folder")
    losses = built_in.loss, custom.loss
    if not math.isclose(*losses, rel_tol=twins.tolerance):
        raise AssertionError(f"{twins.name}: these are no twins, since they end with the losses {losses}")
    cells = [twins.name, str(twins.ranks)]
    for theirs, ours in ((steps_ms["built-in"], steps_ms["custom"]), (built_in.ends_ms, custom.ends_ms)):
        cells += [format_median(by_round(theirs)), format_ratio(by_round(ours), by_round(theirs))]
    cells.append("equal" if losses[0] == losses[1] else f"differ by {abs(losses[1] / losses[0] - 1):.0e}")
    return f"| {' | '.join(cells)} |"


def by_round(epochs: list[float]) -> list[float]:
    """Return the mean of each round's epochs. The first round is a warm-up."""
    starts = range(EPOCHS_PER_ROUND, len(epochs), EPOCHS_PER_ROUND)
    return [statistics.mean(epochs[start : start + EPOCHS_PER_ROUND]) for start in starts]


def main() -> None:
    parser = make_parser(__doc__, 15)
    parser.add_argument("--only", default="", help="the rows with this in their name; nothing is written to results/")
    parser.add_argument("--cpu-time", action="store_true", help="on a busy machine; it leaves out the two ranks")
    arguments = parser.parse_args()
    clock = time.process_time if arguments.cpu_time else time.perf_counter
    chosen = [twins for twins in TWINS if arguments.only in twins.name]

    def measure_rows(comm: Communicator) -> list[str]:
        return [measure_twins(twins, comm, arguments.rounds, clock) for twins in chosen if twins.ranks == comm.size]

    if is_rank():
        comm = connect_ranks(300.0)
        pin_rank(comm.rank)
        rows = measure_rows(comm)
        if comm.rank == 0:
            print(json.dumps(rows))
        return
    load, two_ranks = os.getloadavg()[0], []
    if not arguments.cpu_time and any(twins.ranks == 2 for twins in chosen):
        two_ranks = run_on_ranks(2, ["-m", HERE, *sys.argv[1:]], limit_s=1800)
    pin_to_one_core()
    lines = [
        f"Load at the start: {load:.1f}.",
        "",
        "| custom code | ranks | built-in, ms a step | ratio | built-in, ms an epoch's end | ratio | losses |",
        "|---|---|---|---|---|---|---|",
        *measure_rows(SingleProcess()),
        *two_ranks,
    ]
    title = f"Custom code over its built-in twin: median [quartiles] of {arguments.rounds} rounds"
    if arguments.only or arguments.cpu_time:
        print(format_table(title, lines))
    else:
        publish_table("custom_twins", title, lines)


if __name__ == "__main__":
    main()
