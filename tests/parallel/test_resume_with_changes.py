"""Ranks go on with more epochs, batches of another size and another exchange."""

import json

import h5py
import numpy as np
import pytest

from tests.support import identical

COMMON = ("--data.train_size", "320", "--model.widths", "[16]", "--progress", "plain", "--ranks", "2")


def arrays(run_dir):
    """Every array of the last checkpoint and of the record, but how the run was told to go on."""
    files = [*sorted(identical.last_checkpoint(run_dir).glob("*.h5")), run_dir / "record.h5"]
    found = {f"{file.name} {name}": each for file in files for name, each in identical.datasets(file).items()}
    return {name: each for name, each in found.items() if "skeleton" not in name and " changes/" not in name}


def answer(run_dir):
    with h5py.File(identical.last_checkpoint(run_dir) / "shared.h5") as file:
        return {name: each[()] for name, each in file["tensors/answer"].items()}


@pytest.mark.parallel
@pytest.mark.parametrize("exchange", ["{name: sync}", "{name: persyn, tau: 3}"])
def test_three_epochs_and_two_more_are_five(exchange, train, tmp_path):
    options = (*COMMON, "--exchange", exchange)
    assert train(*options, "--epochs", "5", "--run_dir", "whole").returncode == 0
    assert train(*options, "--epochs", "3", "--run_dir", "longer").returncode == 0
    second = train(*options, "--epochs", "5", "--run_dir", "longer")
    assert "from epoch 4 on: epochs 5, before 3" in second.stdout, second.stderr
    whole, longer = arrays(tmp_path / "whole"), arrays(tmp_path / "longer")
    assert [name for name in whole | longer if whole.get(name) != longer.get(name)] == []


@pytest.mark.parallel
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("{name: gossip, rho: 0.3, slices: 2}", "{name: sync}"),
        ("{name: downpour, tau: 2, master: own}", "{name: persyn, tau: 3}"),
        ("{name: easgd, tau: 2, mode: sync}", "{name: gossip, rho: 0.5}"),
        ("{name: none}", "{name: easgd, tau: 2}"),
    ],
)
def test_another_exchange_starts_from_what_the_ranks_stood_for(before, after, train, tmp_path):
    """The learning rate is next to nothing from then on, so that the network stays what it was."""
    run_dir, common = tmp_path / "run", (*COMMON, "--answer", "last")
    assert train(*common, "--run_dir", "run", "--epochs", "2", "--exchange", before).returncode == 0
    stood_for = answer(run_dir)
    still = ("--schedule", "{name: step, milestones: [2], factor: 1e-30}", "--data.batch_size", "16")
    second = train(*common, "--run_dir", "run", "--epochs", "3", "--exchange", after, *still)
    assert second.returncode == 0, second.stderr
    assert "exchange.name" in second.stdout
    for name, values in answer(run_dir).items():
        np.testing.assert_allclose(values, stood_for[name], rtol=1e-5, atol=1e-6, err_msg=name)
    with h5py.File(run_dir / "record.h5") as file:
        assert list(file["epochs/epoch"][()]) == [1, 2, 3]
        assert 30 <= file["epochs/step"][-1] < 34  # 320 samples by 16 on two ranks
        assert {b"exchange.name", b"data.batch_size"} <= set(file["changes/key"][()])
        assert "resized" not in file
    assert json.loads((run_dir / "status.json").read_text())["state"] == "done"
