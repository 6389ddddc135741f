"""Ranks with a GPU each."""

from pathlib import Path

import h5py
import pytest
import torch

pytestmark = [
    pytest.mark.parallel,
    pytest.mark.gpu,
    pytest.mark.skipif(torch.cuda.device_count() < 2, reason="NCCL needs a GPU for each rank"),
]


def test_exchanges_neither_block_nor_leak_and_keep_to_their_gpu(ranks):
    count = min(3, torch.cuda.device_count())  # a compressed mean has two phases from three ranks on
    done = ranks(count, str(Path(__file__).parent / "programs" / "nccl_bodies.py"))
    assert (done.returncode, done.stdout) == (0, "passed\n" * count), done.stderr


def test_a_summed_metric_covers_the_samples_of_all_ranks(train, tmp_path):
    done = train(
        *("--data.name", "digits", "--data.train_size", "256", "--model.name", "mlp", "--epochs", "1"),
        *("--metrics", "[{name: accuracy, alias: summed}]", "--run_dir", "r", "--ranks", "2"),
    )
    assert done.returncode == 0, done.stderr
    with h5py.File(tmp_path / "r" / "record.h5") as record:
        assert record["epochs/valid_summed"][-1] == pytest.approx(record["epochs/valid_accuracy"][-1])
