"""Constants, statistics and spectral norm under every exchange, with and without ``ema``, and after a resize."""

import sys
from pathlib import Path

import pytest

CASES = {
    "sync": {"exchange": {"name": "sync"}, "swa": {"start": 0.25}},
    "none": {"exchange": {"name": "none"}, "ema": {}},
    "persyn": {"exchange": {"name": "persyn", "tau": 3}},
    "easgd in step": {"exchange": {"name": "easgd", "tau": 2, "mode": "sync"}},
    "easgd": {"exchange": {"name": "easgd", "tau": 2, "master": "own"}},
    "downpour": {"exchange": {"name": "downpour", "tau": 2}},
    "gossip in bfloat16": {"exchange": {"name": "gossip", "rho": 1.0, "payload": "bfloat16"}, "ema": {}},
    "gossip in int8": {"exchange": {"name": "gossip", "rho": 1.0, "payload": "int8", "slices": 3}},
    "async_mean": {"exchange": {"name": "async_mean"}},
}


@pytest.mark.parallel
@pytest.mark.slow
def test_three_ranks_keep_constants_and_spectral_norms_and_one_rank_resumes_with_them(ranks, tmp_path):
    done = ranks(3, __file__, str(tmp_path))
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == list(CASES)


def restored(comm, run_dir, sections, epochs):
    from structlearn.hpc.config.frozen_config import freeze_config
    from structlearn.hpc.config.loading import validate_config
    from structlearn.hpc.engine import Engine
    from structlearn.hpc.recovery.resume import restore_checkpoint
    from structlearn.hpc.run import build_components
    from structlearn.hpc.runtime.stop_signals import StopRequest

    data = {"name": "digits", "train_size": 384, "batch_size": 16}
    model = {"name": "buffered:Buffered"}
    config = validate_config({"run_dir": str(run_dir), "epochs": epochs, "data": data, "model": model, **sections})
    if comm.rank == 0:
        freeze_config(config)
    comm.barrier("make the folder")
    engine = Engine(build_components(config, comm, StopRequest(), print))
    if (loaded := engine.components.checkpoints.load()) is not None:
        restore_checkpoint(engine, loaded)
    return engine


def live(folder):
    sys.path.insert(0, str(Path(__file__).parents[1] / "support"))
    from buffered import assert_constants, assert_normalized

    from structlearn.hpc.comm.connect import connect_ranks
    from structlearn.hpc.comm.single_process import SingleProcess
    from structlearn.hpc.reporting.progress_display import SilentDisplay

    comm = connect_ranks(60.0)
    for name, sections in CASES.items():
        engine = restored(comm, folder / name, sections, 1)
        assert engine.run(SilentDisplay()) == "done"
        assert engine.state.progress.ended_by == "epochs", name
        if engine.components.exchange.is_worker:
            assert_constants(engine.components.model.state_dict())
        comm.barrier("end the run")
        if comm.rank == 0:
            assert_constants(engine.state.selected_weights)
            assert_normalized(engine.state.selected_weights)
            alone = restored(SingleProcess(), folder / name, sections | {"exchange": {"name": "sync"}}, 2).components
            assert_constants(alone.model.state_dict())
            with alone.training.evaluation_weights():
                assert_constants(alone.model.state_dict())
                if "swa" not in sections:  # its mean starts again for more epochs
                    assert_normalized(alone.model.state_dict())
            print(name)


if __name__ == "__main__":
    live(Path(sys.argv[1]))
