"""The choice of ``exchange.name: auto`` as a function of the measurements, and the candidates that a run allows."""

import re
from dataclasses import replace

import pytest

from structlearn.hpc.config.checks.all_checks import allowed_candidates, check_config
from structlearn.hpc.config.exchange_choice.candidates import (
    BALANCE_ADVICE,
    CANDIDATES,
    MAX_COST,
    MAX_TAU,
    Candidate,
    recommend_exchange,
)
from structlearn.hpc.config.exchange_choice.throughput_model import CODEC_S, Link, Workload
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.runtime.errors import ConfigError

FREE = dict.fromkeys(CODEC_S, 0.0)
WORK = Workload(parameters=10**6, step_s=1.0, codec_s=FREE, gpu=True, bucket_mb=100)
"""4 MB a step. On two ranks, sync costs that over the bandwidth, less what a GPU hides of one of its two messages."""
TABLE = (
    Candidate("sync"),
    Candidate("sync", "bf16"),
    Candidate("persyn", "int8", gain=0.9),
    Candidate("persyn", "sign", gain=0.87, taus=range(1, MAX_TAU + 1)),
    Candidate("gossip", "sign", gain=0.7, taus=range(1, MAX_TAU + 1)),
)


def link(bandwidth, allreduce_s=0.0):
    return Link(allreduce_s / 2, bandwidth, allreduce_s)


def taken(work, connection, ranks=2, **options):
    return recommend_exchange(work, connection, ranks, TABLE, **options).taken.candidate


@pytest.mark.parametrize(
    ("bandwidth", "label"),
    [
        (200e9, "sync"),
        (21e6, "sync"),
        (19e6, "sync (compress bf16)"),
        (2e6, "persyn (tau 1, compress int8)"),
        (2e5, "persyn (tau 1, compress sign)"),
        (0.3 * replace(WORK, compress="sign").size, "persyn (tau 4, compress sign)"),
    ],
)
def test_the_most_exact_exchange_under_a_tenth_is_taken(bandwidth, label):
    found = recommend_exchange(WORK, link(bandwidth), 2, TABLE)
    assert found.first_fit.candidate.label == label
    assert found.first_fit.cost < MAX_COST
    assert found.taken == found.first_fit or found.taken.candidate.tau == found.first_fit.candidate.tau - 1


def test_the_cost_of_sync_is_its_transfer_over_the_step():
    found = recommend_exchange(replace(WORK, gpu=False), link(1e6, 0.01), 4, TABLE)
    assert found.most_exact.cost == pytest.approx(2 * 0.01 + 1.5 * 4)
    assert "sync 602 %; it is the most exact that stays under 10 %" in found.reason


@pytest.mark.parametrize(("transfer_steps", "delay"), [(0.1, 1), (0.9, 2), (2.5, None)])
def test_a_mean_is_applied_once_it_has_had_twice_its_time_to_arrive(transfer_steps, delay):
    bandwidth = replace(WORK, compress="sign").size / transfer_steps
    table = [Candidate("persyn", "sign", taus=range(4, 5))]
    assert recommend_exchange(WORK, link(bandwidth), 2, table).taken.candidate.options.get("delay") == delay


def test_a_slow_codec_is_passed_over():
    assert taken(replace(WORK, codec_s=FREE | {"persyn int8": 0.2}), link(2e6)).compress == "sign"


def test_a_small_saving_is_not_worth_rare_exchanges():
    found = recommend_exchange(replace(WORK, codec_s=dict.fromkeys(FREE, 0.3)), link(14e6), 2, TABLE)
    assert found.first_fit.candidate.label == "persyn (tau 4, compress sign, delay 1)"  # 0.3 / 4 is under a tenth
    assert found.taken.candidate.label == "sync"
    assert "should learn more slowly" in found.reason


def test_a_link_too_slow_for_all_gets_the_best_compromise():
    found = recommend_exchange(WORK, link(10), 2, TABLE)
    assert (found.first_fit, found.taken.candidate.name, found.taken.candidate.tau) == (None, "persyn", MAX_TAU)
    assert "none stays under 10 %" in found.reason


def test_gossip_is_for_ranks_that_differ_in_speed():
    assert taken(replace(WORK, slowest=1.15), link(1e9)).name == "sync"
    assert taken(replace(WORK, slowest=4), link(1e9)).options == {"rho": 1, "compress": "sign"}
    assert taken(replace(WORK, slowest=4), link(1e4)).options["rho"] < 0.2
    assert taken(replace(WORK, slowest=4), link(1)).name == "gossip"


@pytest.mark.parametrize(
    ("ranks", "changes", "bandwidth", "label"),
    [
        (16, {"accumulate": 4}, 1e9, "sync"),
        (16, {"slowest": 1.4}, 1e9, "sync"),  # a run takes that for noise
        (4, {"slowest": 4, "accumulate": 4}, 1e9, "sync (balance true)"),
        (32, {"slowest": 4, "accumulate": 4}, 1e9, "sync (balance true)"),  # though a fifth batch costs a quarter
        (4, {"slowest": 4}, 1e9, "async_mean (compress int4)"),
        (4, {"slowest": 10, "accumulate": 2}, 1e9, "async_mean (compress int4)"),  # even one batch is too much
        (16, {}, 4e6, "async_mean (compress int4)"),
        (4, {}, 4e6, "persyn (tau 1, compress int8)"),
        (16, {}, 8e5, "persyn (tau 1, compress sign)"),  # a message of async_mean takes 0.6 steps
        (16, {"slowest": 4}, 8e5, "gossip (rho 1.0, compress int8)"),
    ],
)
def test_the_order_of_preference_follows_accuracy(ranks, changes, bandwidth, label):
    assert recommend_exchange(replace(WORK, **changes), link(bandwidth), ranks).taken.candidate.label == label


def test_balance_counts_every_slow_rank():
    work = replace(WORK, accumulate=3, slowest=2 / 1.2, rank_times=tuple(each / 1.2 for each in (1, 1, 2, 2)))
    found = recommend_exchange(work, link(1e15), 4).taken
    assert found.candidate.balance
    assert found.cost == pytest.approx(0, abs=1e-6)  # with the shares 4, 4, 2 and 2


def test_the_reason_names_what_prevents_a_more_exact_exchange():
    slow, forbidden = replace(WORK, slowest=4), [each for each in CANDIDATES if not each.balance]
    advised = recommend_exchange(slow, link(1e9), 4)
    assert advised.notes == (BALANCE_ADVICE,)
    assert BALANCE_ADVICE in advised.reason
    assert not advised.taken.candidate.balance
    followed = recommend_exchange(replace(slow, accumulate=13), link(1e9), 4)
    assert followed.taken.candidate.balance
    assert not followed.notes
    assert not recommend_exchange(slow, link(1e9), 4, forbidden).notes
    assert not recommend_exchange(WORK, link(1e9), 4).notes


def test_the_reason_gives_the_round_that_rules_out_async_mean():
    slow, allowed = replace(WORK, slowest=4), [each for each in CANDIDATES if not each.balance]
    short, long = (recommend_exchange(slow, link(bandwidth), 16, allowed) for bandwidth in (1e9, 8e5))
    assert (short.taken.candidate.name, short.notes) == ("async_mean", ())
    assert long.taken.candidate.name != "async_mean"
    (note,) = long.notes
    assert note in long.reason
    assert "async_mean" in note
    assert re.findall(r"\d+\.\d+", note) == ["2.3"]


def test_the_rounds_of_async_mean_must_also_be_short_for_the_pruned_model():
    slow = replace(WORK, slowest=4)
    assert recommend_exchange(slow, link(1e9, 0.1), 8).taken.candidate.name == "async_mean"
    assert recommend_exchange(slow, link(1e9, 0.1), 8, final_fraction=0.1).taken.candidate.name == "gossip"


def test_a_budget_makes_the_latency_weigh_more():
    assert taken(WORK, link(1e8), final_fraction=0.05).label == "sync"
    assert taken(WORK, link(1e9, 0.02)).label == "sync"
    assert taken(WORK, link(1e9, 0.02), final_fraction=0.05).name == "persyn"


@pytest.mark.parametrize("ranks", [2, 64])
def test_a_slower_link_never_gets_more_bytes(ranks):
    work = Workload(layers=8)
    chosen = [recommend_exchange(work, link(10 ** (power / 4), 1e-4), ranks).taken for power in range(46, 20, -1)]
    assert chosen[0].candidate.label == "sync"
    assert chosen[-1].candidate.tau > 1
    taus = [each.candidate.tau for each in chosen]
    assert taus == sorted(taus)


@pytest.mark.parametrize(
    ("given", "names"),
    [
        ({}, {"sync", "persyn", "gossip", "async_mean"}),
        ({"record": {"noise_every": 5}}, {"sync"}),
        ({"optimizer": {"name": "alrao", "rates": "per_rank"}}, {"persyn", "gossip", "async_mean"}),
        ({"compute": {"fault_tolerance": "shrink"}}, {"gossip", "async_mean"}),
    ],
)
def test_the_rest_of_the_configuration_leaves_candidates_out(given, names, tmp_path):
    config = validate_config({"exchange": {"name": "auto"}, "run_dir": str(tmp_path), **given})
    check_config(config, None, 2)
    candidates = allowed_candidates(config, 2)
    assert {each.name for each in candidates} == names
    assert recommend_exchange(WORK, link(1e3), 2, candidates).taken.candidate.name in names


def test_a_configuration_that_allows_no_exchange_is_refused(tmp_path):
    given = {"record": {"noise_every": 5}, "compute": {"fault_tolerance": "shrink"}, "run_dir": str(tmp_path)}
    with pytest.raises(ConfigError, match="auto finds no exchange") as raised:
        check_config(validate_config({"exchange": {"name": "auto"}, **given}), None, 2)
    assert "noise_every" in str(raised.value)
    assert "shrink" in str(raised.value)


@pytest.mark.parametrize(("gpu", "step_s"), [(False, 0.08), (True, 0.002)])
def test_compression_is_worth_its_time_on_a_slow_link_but_not_on_a_fast_one(gpu, step_s):
    mlp = Workload(parameters=10**7, step_s=step_s, gpu=gpu)
    assert recommend_exchange(mlp, Link(2e-6, 100e9), 2).taken.candidate.name == "sync"
    assert recommend_exchange(mlp, Link(2e-5, 125e6), 2).taken.candidate.compress != "none"
