"""The key ``swa`` on several ranks, under every exchange: what the mean is, and that a stopped run goes on with it."""

import sys
from pathlib import Path

import pytest
import torch

EXCHANGES = {
    "none": {"name": "none"},
    "sync": {"name": "sync"},
    "persyn": {"name": "persyn", "tau": 3},
    "easgd in step": {"name": "easgd", "tau": 3, "mode": "sync"},
    "gossip": {"name": "gossip", "rho": 0.5, "slices": 2},
    "downpour": {"name": "downpour", "tau": 3},
    "a master by itself": {"name": "easgd", "tau": 3, "master": "own"},
}
IN_STEP = ("none", "sync", "persyn", "easgd in step")


@pytest.mark.parallel
@pytest.mark.slow
def test_the_mean_of_ranks_is_that_of_their_steps_and_survives_a_stop(ranks, tmp_path):
    done = ranks(2, __file__, str(tmp_path))
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == list(EXCHANGES)


class Stop:
    requested = False


def train(comm, run_dir, exchange, stop_after=None):
    """Train for 20 steps a rank, from what is there; return the engine, and the first weights after each step."""
    from structlearn.hpc.config.frozen_config import freeze_config
    from structlearn.hpc.config.loading import validate_config
    from structlearn.hpc.engine import Engine
    from structlearn.hpc.recovery.resume import restore_checkpoint
    from structlearn.hpc.reporting.progress_display import SilentDisplay
    from structlearn.hpc.run import build_components

    config = validate_config(
        {
            "run_dir": str(run_dir), "epochs": 2, "answer": "last", "exchange": exchange, "swa": {"start": 0.25},
            "data": {"name": "digits", "train_size": 320, "batch_size": 16},
            "model": {"name": "mlp", "widths": [16], "norm": "batch"},
        }
    )  # fmt: skip
    if comm.rank == 0:
        freeze_config(config)
    comm.barrier("make the folder")
    stop, seen = Stop(), []
    engine = Engine(build_components(config, comm, stop, print))
    if (loaded := engine.components.checkpoints.load()) is not None:
        restore_checkpoint(engine, loaded)

    def note(*_):
        seen.append(engine.components.model.features[1].weight.detach().to("cpu", copy=True))
        stop.requested = stop_after is not None and len(seen) >= stop_after

    engine.components.optimizer.register_step_post_hook(note)
    assert engine.run(SilentDisplay()) == ("done" if stop_after is None else "stopped")
    comm.barrier("end the run")
    return engine, seen


def live(folder):
    from structlearn.hpc.comm.connect import connect_ranks
    from structlearn.hpc.comm.processes_adapter import RankProcesses
    from structlearn.hpc.comm.single_process import SingleProcess
    from structlearn.hpc.methods.final_model import load_finished_run

    comm = connect_ranks(60.0)
    total = RankProcesses(comm, "add").all_reduce
    for name, exchange in EXCHANGES.items():
        whole, broken, fewer = (folder / name / each for each in ("whole", "broken", "fewer"))
        engine, seen = train(comm, whole, exchange)
        answer, feed, trains = (
            load_finished_run(whole).model,
            engine.components.loader,
            engine.components.exchange.is_worker,
        )
        with torch.no_grad():  # the statistics are those of all ranks' batches, for the weights that the run ends with
            own = [answer.features[:2](x.cpu()).var(0) for x, _ in (feed.epoch_batches(0) if trains else ())]
        variance = total(sum(own, torch.zeros(16))) / total(torch.tensor([float(len(own))]))
        torch.testing.assert_close(answer.features[2].running_var, variance)
        if name in IN_STEP:
            mean = torch.stack(seen[5:]).mean(0)
            expected = total(mean * (comm.rank == 0)) if name == "none" else total(mean) / 2
            torch.testing.assert_close(answer.features[1].weight, expected)
            train(comm, broken, exchange, stop_after=6)
            train(comm, broken, exchange)
            torch.testing.assert_close(
                load_finished_run(broken).model.state_dict(), answer.state_dict(), rtol=0, atol=0
            )
        else:
            assert total(torch.tensor([engine.components.training.average.steps])) > 0
        if name == "sync":  # one rank goes on with the mean of two
            _, before = train(comm, fewer, exchange, stop_after=6)
            if comm.rank == 0:
                _, after = train(SingleProcess(), fewer, exchange)
                expected = torch.stack(before[5:] + after).mean(0)
                torch.testing.assert_close(load_finished_run(fewer).model.features[1].weight, expected)
        if comm.rank == 0:
            print(name)


if __name__ == "__main__":
    live(Path(sys.argv[1]))
