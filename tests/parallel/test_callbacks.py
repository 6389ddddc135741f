"""Noise and smoothness on several ranks: as on one with all their samples, and without a trace in the training."""

import numpy as np
import pytest

from structlearn.analysis import load

pytestmark = pytest.mark.parallel
RUN = ("--epochs", "1", "--model.widths", "[1100, 64]", "--progress", "none")  # one gradient has a bucket of its own
WATCHED = ("--record.noise_every", "2", "--record.smoothness_every", "5")


def records_of(train, run_dir, *options):
    done = train(*RUN, "--run_dir", str(run_dir), *options)
    assert done.returncode == 0, done.stderr
    return load(run_dir)


@pytest.mark.parametrize("more", [(), ("--sparsity.name", "magnitude")], ids=["dense", "sparse"])
def test_two_ranks_measure_what_one_does_with_both_batches(more, train, tmp_path):
    one = records_of(train, tmp_path / "one", *WATCHED, *more, "--data.batch_size", "128")
    two = records_of(train, tmp_path / "two", *WATCHED, *more, "--data.batch_size", "64", "--ranks", "2")
    assert (len(two.noise), len(two.smoothness)) == (5, 2)
    for ours, theirs in ((one.noise, two.noise), (one.smoothness, two.smoothness)):
        np.testing.assert_allclose(ours.drop(columns="run"), theirs.drop(columns="run"), rtol=5e-3)


@pytest.mark.parametrize("exchange", ["sync", "persyn --exchange.tau 3"])
def test_three_ranks_train_as_without_measuring(exchange, train, tmp_path):
    options = ("--ranks", "3", "--exchange.name", *exchange.split(), "--model.batch_norm", "true")
    plain = records_of(train, tmp_path / "plain", *options, "--record.noise_every", "null")
    measured = records_of(train, tmp_path / "measured", *options, *WATCHED[2 * (exchange != "sync") :])
    assert len(measured.smoothness)
    assert bool(len(measured.noise)) == (exchange == "sync")
    for column in ("train_loss", "test_loss"):
        assert plain.epochs[column].tolist() == measured.epochs[column].tolist()


def test_the_variance_does_not_depend_on_the_number_of_ranks(train, tmp_path):
    still = ("--optimizer.lr", "1e-12", "--record.noise_every", "1", "--data.batch_size", "8", "--model.widths", "[16]")
    one = records_of(train, tmp_path / "one", *still).noise
    three = records_of(train, tmp_path / "three", *still, "--ranks", "3").noise
    for column in ("variance", "signal"):
        error = np.hypot(one[column].sem(), three[column].sem())
        assert abs(one[column].mean() - three[column].mean()) < 3 * error < three[column].mean()
