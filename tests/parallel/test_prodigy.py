"""Prodigy on several ranks: its state is flat and scaled by its estimate, and must still follow a change of ranks."""

import h5py
import pytest

pytestmark = pytest.mark.parallel

EXCHANGES = {
    "sync": ("--exchange.name", "sync"),
    "gossip": ("--exchange.name", "gossip", "--exchange.rho", "0.3"),
    "local_sgd": ("--exchange.name", "local_sgd", "--exchange.tau", "4"),
    "downpour": ("--exchange.name", "downpour", "--exchange.tau", "4"),
}


@pytest.mark.parametrize("exchange", EXCHANGES)
def test_a_run_learns_on_two_ranks_and_continues_on_one(train, tmp_path, exchange):
    options = ("--optimizer.name", "prodigy", "--model.widths", "[32]", "--data.batch_size", "16", *EXCHANGES[exchange])
    for ranks, epochs in ((2, 3), (1, 4)):
        done = train(*options, "--ranks", str(ranks), "--epochs", str(epochs), "--run_dir", "run", "--progress", "none")
        assert done.returncode == 0, done.stderr
        with h5py.File(tmp_path / "run" / "record.h5") as record:
            accuracies = record["epochs/valid_accuracy"][:]
        assert len(accuracies) == epochs
        assert accuracies[-1] > 0.7  # by chance: 0.1
