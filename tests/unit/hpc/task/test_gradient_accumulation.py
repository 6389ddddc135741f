"""Several mini-batches make one step: the step of one batch as large as all of them."""

import h5py
import numpy as np
import pytest
import torch
from devices import rng_state

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.rank import run_rank
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest

DATA = {"name": "digits", "train_size": 320, "augment": {"pad": 1}}
SMALL, LARGE = {"data": {**DATA, "batch_size": 8}, "accumulate": 4}, {"data": {**DATA, "batch_size": 32}}


@pytest.fixture(autouse=True)
def _torch_as_before():
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def configured(folder, **sections):
    values = {"epochs": 2, "model": {"name": "mlp", "widths": [24]}, "record": {"every_steps": 1}, **sections}
    return validate_config({**values, "run_dir": str(folder)})


METHODS = {
    "plain": {},
    "penalties, clipped": {
        "penalties": [{"name": "group_lasso", "strength": 1e-3, "proximal": True}, {"name": "l2", "strength": 1e-3}],
        "optimizer": {"name": "sgd", "lr": 0.05, "clip_norm": 0.1},
    },
    "warm-up, averaged": {"schedule": {"name": "cosine", "warmup_epochs": 0.5}, "ema": {"decay": 0.9}},
    "alrao": {"optimizer": {"name": "alrao", "lr_max": 0.1}},
    "alrao, by examples": {"optimizer": {"name": "alrao", "lr_max": 0.1, "per": "example"}},
    "pruned": {"pruning": {"name": "norm", "threshold": 0.7, "strength": 0.02}},
}


@pytest.mark.parametrize("name", METHODS)
def test_four_batches_a_step_are_one_batch_four_times_as_large(name, tmp_path):
    rows = []
    for folder, sections in (("small", SMALL), ("large", LARGE)):
        config = configured(tmp_path / folder, **sections, **METHODS[name])
        assert run_rank(config, StopRequest(), progress="none") == 0
        with h5py.File(tmp_path / folder / "record.h5") as file:
            rows.append(
                {each: file[each][()] for each in ("steps/loss", "epochs/step", "epochs/test_loss", "epochs/lr")}
            )
    small, large = rows
    assert small["epochs/step"].tolist() == [10, 20]
    assert len(small["steps/loss"]) == 20
    for each, values in small.items():
        np.testing.assert_allclose(values, large[each], rtol=0, atol=1e-3 if "examples" in name else 2e-5, err_msg=each)


def test_a_run_stopped_within_an_epoch_ends_with_the_same_bits(tmp_path):
    values = {
        **SMALL,
        "model": {"name": "resnet18", "width": 0.0625},
        "regularizers": [{"name": "dropout", "rate": 0.2}],
    }
    went_on = Engine(made(tmp_path, checkpoint={"every_steps": 3}, **values))
    kept = []
    went_on._save_checkpoint, save = lambda **_: (save(), kept.append(rng_state())), went_on._save_checkpoint
    went_on._train_epoch()
    assert len(kept) == 3
    resumed = Engine(made(tmp_path, checkpoint={"every_steps": 3}, **values))
    loaded = resumed.components.checkpoints.load()
    assert loaded is not None
    restore_checkpoint(resumed, loaded)
    assert (resumed.state.local_steps, resumed.state.progress.step) == (9, 9)
    assert all(map(torch.equal, rng_state(), kept[-1], strict=True))
    resumed._train_epoch()
    one, other = (engine.components.model.state_dict() for engine in (went_on, resumed))
    assert all(torch.equal(one[name], other[name]) for name in one)


def made(folder, **sections):
    config = configured(folder / "run", **sections)
    freeze_config(config)
    return build_components(config, SingleProcess(), StopRequest(), print)


def test_too_few_samples_for_one_step_are_told_before_it_starts(tmp_path):
    config = configured(tmp_path, data={"name": "digits"}, accumulate=99)
    with pytest.raises(ConfigError, match=r"accumulate: 99 batches of 32 on 1 rank need 3168 .* accumulate fewer"):
        check_config(config, 1, 1)
