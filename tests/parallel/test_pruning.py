"""Ranks that prune: one structure on all of them after every cut, whatever the strategy, and the mass whole.

mpiexec -n 3 python test_pruning.py NAME RUN_DIR
"""

import json
import sys
from pathlib import Path

import pytest

from tests.support.exchange_sections import EXCHANGES

FILE = Path(__file__)
IN_STEP = {"sync", "persyn", "easgd in step"}
"""What these learn does not depend on the speeds of ranks, so that fewer steps are enough."""
SGD = {"name": "sgd", "lr": 0.1, "momentum": 0.5}
METHODS = {
    "scalp": {"pruning": {"name": "scalp", "threshold": 0.1, "strength": 0.01}, "optimizer": SGD},
    "shrinknets": {"pruning": {"name": "shrinknets", "rule": "threshold", "threshold": 0.1, "strength": 0.01}},
    "norm, absorbed": {
        "pruning": {"name": "norm", "strength": 0.001, "threshold": 1.3, "absorb": True},
        "optimizer": {"name": "alrao", "lr_max": 0.1, "rates": "per_rank"},
    },
}
LIVES = [
    *((name, 3 if "by itself" in name else 2, "scalp") for name in EXCHANGES if name != "gossip of slices"),
    *((name, 4, "scalp") for name in ("sync", "persyn", "gossip", "gossip of slices")),
    *((name, 3, "shrinknets") for name in ("persyn", "gossip", "easgd")),
    *((name, 2, "norm, absorbed") for name in ("gossip of slices", "async_mean", "easgd in step", "downpour")),
]


def live(name, method, run_dir):
    """Train, and say what each rank's structure was after every cut, and what its network then was.

    After each cut all units change places, which must not change the function that the ranks stand for.
    """
    import torch

    from structlearn.hpc.comm.connect import connect_ranks
    from structlearn.hpc.config.frozen_config import freeze_config
    from structlearn.hpc.config.loading import validate_config
    from structlearn.hpc.engine import Engine
    from structlearn.hpc.reporting.progress_display import SilentDisplay
    from structlearn.hpc.run import build_components
    from structlearn.hpc.runtime.stop_signals import StopRequest
    from structlearn.pruning.cut_decision import Decision
    from structlearn.structure import Plan

    comm = connect_ranks(60.0)
    config = validate_config(
        {
            "run_dir": run_dir, "epochs": 4, "data": {"name": "digits", "batch_size": 24 if name in IN_STEP else 8},
            "model": {"name": "mlp", "widths": [32, 16]}, "exchange": EXCHANGES[name], **METHODS[method],
        }
    )  # fmt: skip
    if comm.rank == 0:
        freeze_config(config)
    comm.barrier("make the folder")
    engine = Engine(build_components(config, comm, StopRequest(), print))
    training, seen = engine.components.training, []
    exchange, optimizer = engine.components.exchange, engine.components.optimizer
    follow = training.follow

    inputs = engine.components.loader.example_inputs()

    def stood_for(exchange):
        with exchange.consensus(), torch.no_grad():
            return engine.components.model(inputs)

    def noted(decision):
        follow(decision)
        structure = training.structure
        before = stood_for(exchange)
        places = Plan({name: tuple(reversed(range(width))) for name, width in structure.widths.items()})
        follow(Decision(places))
        torch.testing.assert_close(stood_for(exchange), before, rtol=1e-4, atol=1e-4)
        shapes = [list(parameter.shape) for parameter in engine.components.model.parameters()]
        averages = [
            list(value.shape)
            for parameter in engine.components.model.parameters()
            for value in optimizer.state.get(parameter, {}).values()
            if hasattr(value, "shape") and value.dim()
        ]
        assert all(shape in shapes for shape in averages)
        seen.append(
            [structure.plan.digest, structure.widths, shapes, decision.as_dict(), engine.state.progress.epoch + 1]
        )

    training.follow = noted
    assert engine.run(SilentDisplay()) == "done"
    everyone = comm.all_gather([seen, engine.components.exchange.counters.mass], "tell")
    if comm.rank == 0:
        print(json.dumps({"everyone": everyone, "epochs": engine.state.record["epochs"].columns}), flush=True)


@pytest.mark.parallel
@pytest.mark.slow
@pytest.mark.parametrize(("name", "size", "method"), LIVES, ids=str)
def test_every_rank_holds_one_structure_after_every_cut_and_the_mass_is_whole(name, size, method, ranks, tmp_path):
    done = ranks(size, str(FILE), name, method, str(tmp_path / "run"))
    assert done.returncode == 0, done.stderr
    (line,) = [line for line in done.stdout.splitlines() if line.startswith("{")]
    told = json.loads(line)
    structures, masses = zip(*told["everyone"], strict=True)
    assert len(structures) == size
    assert all(seen == structures[0] for seen in structures)
    cuts = structures[0]
    assert len(cuts) >= 1
    assert sum(cuts[-1][1].values()) < 48
    assert sum(masses) == pytest.approx(1.0, abs=1e-12)
    test_loss, first = told["epochs"]["test_loss"], cuts[0][4]  # an epoch's loss is of the network just cut
    assert min(test_loss[first:]) < test_loss[first - 1], "no epoch after the first cut has made the network better"


if __name__ == "__main__":
    live(*sys.argv[1:])
