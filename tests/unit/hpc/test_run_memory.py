"""What trains also evaluates, saves and resumes, without further copies."""

import gc

import pytest
import torch

from structlearn.hpc import run
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.run import train_run
from structlearn.hpc.runtime.stop_signals import StopRequest

MODEL = {"name": "mlp", "widths": [256] * 6}
FROZEN = MODEL | {"freeze": ["features.*"]}


def train_steps(run_dir, steps, **values):
    values = {"data": {"name": "digits", "batch_size": 2}, "evaluation": {"every_steps": 2, "samples": 40}, **values}
    config = validate_config({"run_dir": str(run_dir), "steps": steps, "optimizer": {"name": "auto"}, **values})
    train_run(config, SingleProcess(), StopRequest(), progress="none")


def test_a_resumed_run_shares_its_frozen_weights_with_its_earlier_checkpoints(tmp_path):
    train_steps(tmp_path, 2, model=FROZEN)
    before = load_finished_run(tmp_path).model.features.state_dict()
    train_steps(tmp_path, 4, model=FROZEN)
    older, newer = sorted(tmp_path.glob("checkpoints/*/frozen.h5"))
    assert older.samefile(newer)
    assert newer.with_name("shared.h5").stat().st_size < newer.stat().st_size / 8
    torch.testing.assert_close(load_finished_run(tmp_path).model.features.state_dict(), before, rtol=0, atol=0)


@pytest.mark.gpu
@pytest.mark.parametrize("model", [MODEL, FROZEN], ids=["trained", "frozen"])
def test_no_phase_needs_much_more_device_memory_than_a_step(model, tmp_path, monkeypatch):
    peaks = {}

    def watch(owner, name):
        function = getattr(owner, name)

        def measured(*arguments):
            torch.cuda.reset_peak_memory_stats()
            result = function(*arguments)
            peaks[name] = torch.cuda.max_memory_allocated() - base
            return result

        monkeypatch.setattr(owner, name, measured)

    watch(Engine, "_train_until_pause")
    watch(Engine, "_end_epoch")
    watch(run, "restore_checkpoint")
    for steps, exchange in ((2, "none"), (4, "sync")):  # another exchange merges the saved ranks
        gc.collect()
        base = torch.cuda.memory_allocated()
        train_steps(tmp_path, steps, model=model, exchange={"name": exchange})
    assert max(peaks["_end_epoch"], peaks["restore_checkpoint"]) <= 1.15 * peaks["_train_until_pause"]
