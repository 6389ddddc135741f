"""The model of throughput against closed forms, and against ranks that are simulated message by message."""

import math
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from structlearn.hpc.config.exchange_choice import throughput_model
from structlearn.hpc.config.exchange_choice.throughput_model import Link, Workload
from structlearn.jobs.forecast.recommendation import (
    COMPRESSIONS,
    EXCHANGES,
    compare_exchanges,
    describe_recommendation,
    workload_of,
)

LINK = Link(30e-6, 1e9)
WORK = Workload(parameters=2_000_000, step_s=0.02, spread=0.2)


def test_the_constants_are_those_of_the_exchanges() -> None:
    from structlearn.hpc.comm import allreduce
    from structlearn.hpc.config.sections.exchange import Sync
    from structlearn.hpc.exchange import strategy
    from structlearn.hpc.exchange.messages import gradient_buckets, progress_thread

    assert (throughput_model.OWN_MESSAGE_BYTES, throughput_model.AGREE_EVERY, throughput_model.POLLING_FRACTION) == (
        gradient_buckets.MIN_UNPACKED_BYTES,
        strategy.STOP_VOTE_EVERY,
        progress_thread.DUTY_IDLE,
    )
    assert (throughput_model.RELAY_MIN_RANKS, throughput_model.RELAY_MAX_BYTES) == (
        allreduce.BRUCK_MIN_RANKS,
        allreduce.MAX_FORWARDED_BYTES,
    )
    assert throughput_model.BUSY_POLLING_FRACTION == progress_thread.DUTY_EXPECTING
    assert Workload().largest_message_mb * 2**20 == Sync().bucket_bytes
    assert Workload(gpu=True).largest_message_mb * 2**20 == Sync().nccl_bucket_bytes
    for size in (100, 2**19, 2**21):
        fewest = next(ranks for ranks in range(2, 4096) if allreduce.should_use_bruck(size, ranks))
        assert throughput_model.fewest_relaying_ranks(size) == pytest.approx(fewest, rel=0.1)


@pytest.mark.parametrize("sizes", [[400, 40], [40_000_000, 40], [2**19, 400] * 30])
def test_sync_makes_as_many_means_as_its_buckets_have_pieces(sizes: list[int]) -> None:
    from structlearn.hpc.exchange.messages.gradient_buckets import MIN_UNPACKED_BYTES, assign_buckets

    pieces = sum(
        math.ceil(sum(sizes[place] for place in each.indices) / 2**21)
        for each in assign_buckets(sizes, 2**21, MIN_UNPACKED_BYTES)
    )
    assert (
        Workload(sum(sizes) // 4, layers=sum(size >= MIN_UNPACKED_BYTES for size in sizes)).allreduces_per_step
        == pieces
    )


@pytest.mark.parametrize(
    ("ranks", "largest"),
    [(1, 0), (2, math.pi**-0.5), (3, 1.5 * math.pi**-0.5), (4, 6 * math.pi**-1.5 * math.atan(2**0.5))],
)
def test_the_last_rank_is_the_maximum_of_normal_variables(ranks: int, largest: float) -> None:
    assert throughput_model.slowest_rank_time(WORK, 9, ranks) == pytest.approx(0.02 * (9 + 0.2 * 3 * largest), rel=1e-9)


def test_the_last_of_4096_ranks_is_as_drawn() -> None:
    drawn = np.random.default_rng(0).normal(0.02, 0.004, (500, 4096)).max(1).mean()
    assert throughput_model.slowest_rank_time(WORK, 1, 4096) == pytest.approx(drawn, rel=0.005)


def test_a_slow_link_costs_the_bytes_or_the_messages_of_a_ring() -> None:
    assert throughput_model.sync_step_time(WORK, Link(0, 1), 8) == pytest.approx(2 * 7 / 8 * 8e6)
    assert throughput_model.persyn_step_time(WORK, Link(0, 1), 8) == pytest.approx(2 * 7 / 8 * 8e6 / 10)
    assert throughput_model.sync_step_time(WORK, Link(1e6, 1e9), 8) == pytest.approx(5 * 2 * 7 * 1e6)


@pytest.mark.parametrize("spread", [0.0, 0.05])
def test_a_slow_rank_holds_up_all_but_asynchronous_ranks(spread: float) -> None:
    (row,) = compare_exchanges(Workload(1, 1e4, spread, slowest=4, gpu=True), LINK, [4])
    assert row.speedup == pytest.approx({"sync": 1, "persyn": 1, "gossip": 3.25, "async_mean": 3.25})


def averaged(clock: np.ndarray, size: float, link: Link) -> np.ndarray:
    """Return when each rank has a mean that it starts at its clock."""
    ranks, clock = len(clock), clock + throughput_model.MEAN_S
    message = throughput_model.PEER_S / 2 + link.latency_s + size / ranks / link.bandwidth
    distances = np.arange(1, ranks)[:, None]  # the d-th message of a rank goes to the rank at distance d
    senders = (np.arange(ranks) - distances) % ranks
    for adding in (size / throughput_model.MEMORY_BANDWIDTH, 0):
        arrivals = clock[senders] + distances * message
        clock = np.maximum(clock + (ranks - 1) * message, arrivals.max(0)) + adding
    return clock


def simulated(name: str, work: Workload, link: Link, ranks: int, steps: int = 600) -> float:
    """Return the seconds of a step, with a clock for each rank."""
    draw = np.random.default_rng(1)
    clock, free, usual = np.zeros(ranks), np.zeros(ranks), np.array([work.slowest] + [1] * (ranks - 1))
    for step in range(1, steps + 1):
        clock = clock + work.step_s * draw.normal(usual, work.spread)
        if name == "sync":
            for left in reversed(range(work.allreduces_per_step)):
                ready = (
                    clock
                    - work.gpu * throughput_model.BACKWARD_FRACTION * work.step_s * left / work.allreduces_per_step
                )
                free = averaged(np.maximum(free, ready), work.size / work.allreduces_per_step, link)
            clock = free
        elif name == "persyn":
            if step % work.tau == 0:
                clock = (
                    averaged(clock + work.size / throughput_model.MEMORY_BANDWIDTH, work.size, link)
                    + work.size / throughput_model.MEMORY_BANDWIDTH
                )
            for power in range(ranks.bit_length() - 1 if ranks > 2 and step % 4 == 0 else 0):
                clock = np.maximum(clock, clock[np.arange(ranks) ^ 2**power]) + link.latency_s
        else:
            for rank in np.flatnonzero((draw.random(ranks) < 1 / work.tau) & (free <= clock)):
                clock[rank] += work.size / throughput_model.MEMORY_BANDWIDTH
                free[rank] = clock[rank] + throughput_model.GOSSIP_NOTICE_S + link.seconds(work.size)
                other = (rank + draw.integers(1, ranks)) % ranks
                clock[other] += (
                    work.size / throughput_model.MEMORY_BANDWIDTH
                    + (not work.gpu) * work.size / throughput_model.TCP_BANDWIDTH
                )
    return float(ranks / (steps / clock).sum())


@pytest.mark.parametrize("name", ["sync", "persyn", "gossip"])
@pytest.mark.parametrize(
    ("ranks", "work", "link"),
    [
        (2, WORK, LINK),
        (8, replace(WORK, tau=3, slowest=1.2), LINK),
        (16, replace(WORK, tau=1, bucket_mb=8), Link(1e-3, 1e8)),
        (8, replace(WORK, gpu=True, without_nccl=True), LINK),
        (8, replace(WORK, gpu=True, without_nccl=True, step_s=0.1), LINK),
    ],
)
def test_simulated_ranks_take_the_expected_time(name: str, ranks: int, work: Workload, link: Link) -> None:
    assert EXCHANGES[name](work, link, ranks) == pytest.approx(simulated(name, work, link, ranks), rel=0.02)


def test_twice_the_ranks_add_the_pieces_of_a_round_to_a_relayed_mean() -> None:
    def relayed_s(ranks: int) -> float:
        distances = [2**power for power in range(ranks.bit_length() - 1)]
        pieces = sum(bool(row & each) for each in distances for row in range(ranks)) + sum(distances)
        return 2 * len(distances) * 1000 + 6400 / ranks * pieces

    few, many = (throughput_model.allreduce_time(6400, Link(1000, 1), ranks) for ranks in (512, 1024))
    assert many - few == pytest.approx(relayed_s(1024) - relayed_s(512), rel=0.002)


def powers_of_ten(low: float, high: float) -> st.SearchStrategy[float]:
    return st.floats(low, high).map(lambda power: 10**power)


@settings(max_examples=30, deadline=None)
@example(Workload(25_000_000, 0.1, gpu=True), Link(5e-6, 1e10), {})
@example(Workload(25_000_000, 0.1), Link(5e-6, 1e10), {})
@example(Workload(10_000, 0.01), Link(1e-3, 1e6), {"tau": 10})
@given(
    st.builds(
        Workload,
        parameters=powers_of_ten(2, 10).map(round),
        step_s=powers_of_ten(-3, 1),
        spread=st.sampled_from([0.0, 0.3]),
        layers=st.integers(1, 100),
        gpu=st.booleans(),
    ),
    st.builds(Link, powers_of_ten(-6, -2), powers_of_ten(6, 11)),
    st.fixed_dictionaries({}, optional={"tau": st.integers(1, 20), "compress": st.sampled_from(list(COMPRESSIONS))}),
)
def test_the_step_time_has_no_jump(work: Workload, link: Link, options: dict[str, object]) -> None:
    """More ranks never shorten a step. It changes at most in proportion to the peers, the link and the step alone."""
    counts = np.unique(np.geomspace(3, 2**14, 80).round().astype(int))
    factors = 1.05 ** np.arange(30)
    for name, step_time in EXCHANGES.items():
        own = workload_of(name, work, options)
        growth = np.diff(np.log([step_time(own, link, int(ranks)) for ranks in counts]))
        assert growth.min() > -1e-9, name
        # The part of a transfer that steps do not hide can grow faster than the whole, but not twice as fast.
        assert (growth < 2 * np.diff(np.log(counts - 1))).all(), name
        for times in (
            [step_time(own, replace(link, bandwidth=link.bandwidth * factor), 64) for factor in factors],
            [step_time(own, replace(link, latency_s=link.latency_s * factor), 64) for factor in factors],
            [step_time(replace(own, step_s=own.step_s * factor), link, 64) for factor in factors],
        ):
            assert np.abs(np.diff(np.log(times))).max() < 2 * np.log(1.05), name


@given(st.integers(2, 20), st.integers(1, 12), st.floats(1, 20))
def test_a_balanced_step_takes_as_long_as_the_shares_of_a_run(ranks: int, accumulate: int, slowest: float) -> None:
    work = Workload(spread=0.0, slowest=slowest, accumulate=accumulate)
    measured = replace(work, rank_times=(slowest, *[1.0] * (ranks - 1)))
    assert throughput_model.balanced_time(work, ranks) == pytest.approx(throughput_model.balanced_time(measured, ranks))


def test_a_short_delay_waits_for_the_rest_of_the_transfer() -> None:
    work = Workload(step_s=100.0, spread=0.0, gpu=True, compress="sign", tau=4)
    link = Link(0, work.size / 300)
    times = [throughput_model.persyn_step_time(replace(work, delay=delay), link, 2) for delay in (0, 1, None)]
    assert times == pytest.approx([175, 150, 100], rel=1e-4)


def test_a_closer_exchange_is_taken_while_it_is_nearly_as_quick() -> None:
    rows = compare_exchanges(Workload(), Link(2e-6, 12e9), [2, 4, 256, 2**20])
    assert rows[0].speedup["sync"] < rows[0].speedup["gossip"]
    assert describe_recommendation(rows) == "sync on 2 to 4 ranks, persyn on 256 ranks, gossip on 1,048,576 ranks"
