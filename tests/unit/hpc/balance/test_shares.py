"""The best shares, when they change, and the runs that cannot have any."""

from itertools import product

import numpy as np
import pytest

from structlearn.hpc.balance.share_policy import SharePolicy
from structlearn.hpc.balance.work_clock import Pace, estimate_pace
from structlearn.hpc.config.batch_shares import declared_shares, shares_for
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.checks.exchange_warnings import single_rank_warnings
from structlearn.hpc.config.identity import run_identity
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.runtime.errors import ConfigError


def test_no_other_shares_finish_earlier():
    splits = np.array([split for split in product(range(1, 10), repeat=4) if sum(split) == 12])
    for seconds in np.random.default_rng(0).lognormal(size=(50, 4)):
        shares = shares_for(seconds.tolist(), 12)
        assert list(shares) in splits.tolist()
        assert max(seconds * shares) == (seconds * splits).max(1).min()


def test_proportions_that_fit_are_kept_exactly():
    for shares in product(range(1, 8), repeat=3):
        assert declared_shares([share / 10 for share in shares], sum(shares)) == shares


@pytest.mark.parametrize("accumulate", [2, 4, 32])
def test_equal_but_noisy_ranks_keep_equal_shares(accumulate):
    generator, shares = np.random.default_rng(0), (accumulate,) * 16
    for steps in [6, 25] * 20:
        seconds = generator.lognormal(sigma=0.2, size=(16, steps)).tolist()
        assert SharePolicy().decide([estimate_pace(times, accumulate) for times in seconds], shares) == shares


def test_a_rank_that_looks_fast_only_under_a_small_share_rarely_gets_more():
    policy, history = SharePolicy(), [(4, 4)]
    for _ in range(200):
        shares = history[-1]
        history.append(policy.decide([Pace(1, 0), Pace(1 if shares[1] <= 2 else 4, 0)], shares))
    assert history[1] == (7, 1)
    assert history.count((4, 4)) <= 5


def test_input_that_comes_in_bursts_counts():
    assert estimate_pace([1, 1, 1, 13] * 6, 1).seconds > 3
    assert estimate_pace([1, 1], 1) is None


def balanced(balance, **values):
    return resolve_config({"accumulate": 2, "exchange": {"name": "sync", "balance": balance}} | values)


@pytest.mark.parametrize(
    ("balance", "values", "expected"),
    [
        (True, {"accumulate": 1, "data": {"batch_size": 64}}, "batch_size: 16 and accumulate: 4"),
        (True, {"accumulate": 1, "data": {"batch_size": 9}}, "batch_size: 3 and accumulate: 3"),
        (True, {"compute": {"shard": 2}}, "compute.shard"),
        (True, {"compute": {"deterministic": True}}, "compute.deterministic"),
        (True, {"data": {"name": "text", "root": __file__}, "model": {"name": "lstm"}}, "data.carry"),
        ([3, 2, 1], {}, "3 shares for 2 ranks"),
        ([1, 0], {}, "greater than 0"),
        ([], {}, "true.*list"),
        ("auto", {}, "true.*list"),
    ],
)
def test_what_cannot_be_balanced_is_refused(balance, values, expected, tmp_path):
    with pytest.raises(ConfigError, match=f"exchange.balance.*{expected}"):
        check_config(balanced(balance, run_dir=str(tmp_path), **values), None, 2)


def test_one_rank_gets_a_warning(tmp_path):
    config = balanced([3, 1], run_dir=str(tmp_path))
    check_config(config, None, 1)
    assert "balance" in next(single_rank_warnings(config, 1))


def test_only_a_run_that_balances_has_the_key_in_its_identity():
    assert "exchange.balance" not in run_identity(balanced(balance=False))
    assert "exchange.balance" in run_identity(balanced(balance=True))
