"""The shares of `data.partition`, the order in which a rank reads its own, and how a run describes them."""

import numpy as np
import pytest

from structlearn.hpc.data.loading.batch_loader import partition_order
from structlearn.hpc.data.partition.class_counts import count_classes, describe_shares
from structlearn.hpc.data.partition.equal_shares import dirichlet_ranks, random_ranks
from structlearn.migrations.dirichlet_shares import earlier_filling


def class_table(sample_ranks, labels):
    table = np.zeros((sample_ranks.max() + 1, labels.max() + 1), int)
    np.add.at(table, (sample_ranks, labels), 1)
    return table


@pytest.mark.parametrize("alpha", [1e-320, 0.1, 1e300])
@pytest.mark.parametrize(("classes", "ranks"), [(2, 7), (10, 1), (10, 4), (1000, 3), (1000, 64)])
def test_every_sample_gets_a_rank_in_shares_of_equal_size(alpha, classes, ranks):
    labels = (classes * np.random.default_rng(0).random(2003) ** 2).astype(int)
    sizes = np.bincount(dirichlet_ranks(labels, ranks, alpha, np.random.default_rng(1)))
    assert sizes.tolist() == np.bincount(random_ranks(2003, ranks, np.random.default_rng(1))).tolist()
    assert (len(sizes), sizes.sum()) == (ranks, 2003)
    assert np.ptp(sizes) <= 1


@pytest.mark.parametrize("alpha", [0.1, 1, 10, 100])
def test_the_proportions_have_the_variance_of_a_dirichlet_distribution(alpha):
    """Under Dir(alpha p), a proportion's variance is p (1 - p) / (alpha + 1). Drawing n samples adds alpha / n."""
    prior, ranks, size = np.array([0.5, 0.3, 0.2]), 4000, 50
    labels = np.repeat(np.arange(3), np.round(prior * ranks * size).astype(int))
    table = class_table(dirichlet_ranks(labels, ranks, alpha, np.random.default_rng(0)), labels)
    expected = prior * (1 - prior) * (1 + alpha / size) / (alpha + 1)
    np.testing.assert_allclose((table / size).var(axis=0), expected, rtol=0.1)


def largest_class_of_single_draws(classes, ranks, size, alpha, generator):
    """Hsu 2019 as its authors' code has it: each client in turn draws sample by sample from the classes that remain."""
    left, largest = np.full(classes, ranks * size // classes), []
    for proportions in generator.dirichlet(np.full(classes, alpha / classes), ranks):
        own = np.zeros(classes, int)
        for uniform in generator.random(size):
            bounds = np.cumsum((proportions + 1e-300) * (left > own))
            own[np.searchsorted(bounds, uniform * bounds[-1], side="right")] += 1
        left -= own
        largest.append(own.max() / size)
    return np.mean(largest)


@pytest.mark.parametrize("alpha", [0.1, 1, 10])
def test_the_shares_are_as_skewed_as_those_of_single_draws(alpha):
    labels, generator = np.arange(300) % 10, np.random.default_rng(0)
    tables = [class_table(dirichlet_ranks(labels, 10, alpha, generator), labels) for _ in range(100)]
    expected = np.mean([largest_class_of_single_draws(10, 10, 30, alpha, generator) for _ in range(100)])
    assert np.mean(np.max(tables, axis=2)) / 30 == pytest.approx(expected, abs=0.03)


@pytest.mark.parametrize("ranks", [2, 5, 10])
def test_with_an_alpha_near_zero_a_rank_has_whole_classes(ranks):
    labels = np.arange(400) % 10
    for seed in range(20):
        table = class_table(dirichlet_ranks(labels, ranks, 1e-6, np.random.default_rng(seed)), labels)
        assert set(table.flat) == {0, 40}


def test_a_thousand_classes_stay_skewed_after_the_first_have_run_out():
    labels = np.arange(20_000) % 1000
    table = class_table(dirichlet_ranks(labels, 4, 0.1, np.random.default_rng(0)), labels)
    assert (table.max(axis=0) == 20).mean() > 0.9


def test_the_shares_of_a_seed_stay_as_they_are():
    """A begun run cannot resume with others."""
    labels = np.arange(12) % 3
    begun = dirichlet_ranks(labels, 3, 1.0, np.random.default_rng(0), earlier_filling(15))
    assert begun.tolist() == [1, 2, 0, 1, 0, 2, 1, 1, 2, 0, 2, 0]
    assert dirichlet_ranks(labels, 3, 1.0, np.random.default_rng(0), earlier_filling(16)).tolist() == [
        1,
        2,
        0,
        1,
        2,
        0,
        1,
        2,
        0,
        1,
        2,
        0,
    ]
    assert random_ranks(12, 3, np.random.default_rng(0)).tolist() == [2, 0, 1, 1, 1, 2, 0, 0, 1, 2, 2, 0]


def test_a_rank_passes_over_its_samples_in_ever_new_orders_from_any_step():
    own = np.arange(100, 114)
    order = partition_order(own, 4, range(30), seed=0, rank=1)
    passes = order.reshape(10, 12)
    assert all(len(set(samples)) == 12 for samples in passes)
    assert len(set(map(tuple, passes))) == 10
    assert set(order.flat) == set(own)
    for steps in (range(4, 11), range(3, 6), range(7, 7)):
        np.testing.assert_array_equal(partition_order(own, 4, steps, seed=0, rank=1), order[steps.start : steps.stop])


def test_the_counts_have_a_row_for_each_class_of_a_rank():
    columns = count_classes(np.array([2, 1, 1, 2, 1, 2]), np.array([0, 1, 1, -100, 0, 0]))
    assert columns == {"rank": [1, 1, 2, 2], "label": [0, 1, -1, 0], "samples": [1, 2, 1, 2]}
    assert describe_shares(columns, ["cat", "dog"]).splitlines() == [
        "partition: each of 2 ranks trains on its own 3 samples, with 1 to 2 of the 2 classes",
        "  rank 1: 2 of 'dog', 1 of 'cat'",
        "  rank 2: 2 of 'cat', 1 without a label",
    ]


def test_shares_without_classes_are_described_by_their_sizes():
    columns = count_classes(np.array([0, 1, 1]), None)
    assert columns == {"rank": [0, 1], "label": [-1, -1], "samples": [1, 2]}
    assert describe_shares(columns, ["price"]) == "partition: each of 2 ranks trains on its own 1 to 2 samples"


def test_many_ranks_and_classes_are_described_in_ten_short_lines():
    labels = np.arange(64_000) % 1000
    columns = count_classes(random_ranks(len(labels), 64, np.random.default_rng(0)), labels)
    lines = describe_shares(columns, [f"n{number:08}" for number in range(1000)]).splitlines()
    assert len(lines) == 10
    assert max(map(len, lines)) <= 120
    assert "56 more ranks" in lines[-1]
