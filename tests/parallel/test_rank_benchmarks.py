"""A tiny run of each script in benchmarks/ that starts ranks on the CPU."""

from functools import partial

import pytest

from tests.support.tiny_benchmarks import column, run_tiny

pytestmark = [pytest.mark.parallel, pytest.mark.slow, pytest.mark.cpu]

NARROW_MLPS = {"distributed.trainer:WIDTHS": "dict.fromkeys(WIDTHS, 16)"}
TINY_GPT = {"vocab_size": 64, "n_embd": 16, "n_head": 2, "n_layer": 1, "n_positions": 32}


@pytest.fixture
def run_benchmark(tmp_path, environment):
    return partial(run_tiny, tmp_path, environment)


def test_forecast_compares_training_and_sleeping_ranks(run_benchmark):
    constants = NARROW_MLPS | {"STEPS": 2, "SLEEP_S": 0.001, "SLEEPING_RANKS": (2,)}
    rows = run_benchmark("distributed.forecast --rounds 1", constants)
    assert set(column(rows)) == {"2, shared memory", "2, TCP", "2, asleep"}
    assert {"sync", "gossip", "async_mean"} <= set(column(rows, 4))


def test_progress_times_deliveries_on_both_transports(run_benchmark):
    constants = NARROW_MLPS | {"STRETCH_S": 0.01, "SHORT_S": 0.002}
    rows = run_benchmark("distributed.progress --rounds 1 --stretches 9 --memory 0.2", constants)
    assert column(rows) == ["shared memory", "shared memory", "TCP", "TCP"] * 2
    assert column(rows, 1) == ["thread", "inline"] * 2 + ["0", "1, slow"] * 2


def test_ranks_counts_the_messages_of_real_and_simulated_ranks(run_benchmark):
    rows = run_benchmark("distributed.ranks --rounds 1 --ranks 2 3 --steps 10 --simulated 8")
    assert column(rows, 1) == ["2", "3"] * 7 + ["8"] * 2
    assert {cells[2] for cells in rows if cells[0] == "sync"}.isdisjoint({"0 (0)"})


def test_sharding_times_a_step_beside_plain_fsdp(run_benchmark):
    pytest.importorskip("peft")
    (cells,) = run_benchmark("distributed.sharding time --rounds 2", {"training.memory:GPTS": {"gpt2": TINY_GPT}})
    assert all(cells)


def test_straggler_times_each_exchange_with_a_slow_rank(run_benchmark):
    constants = NARROW_MLPS | dict.fromkeys(("WARM_UP_S", "ALONE_S", "TOGETHER_S"), 0.02)
    constants["STRATEGIES"] = "{name: (10, section) for name, (_, section) in STRATEGIES.items()}"
    rows = run_benchmark("distributed.straggler --rounds 1 --device_ms 1", constants)
    assert column(rows[:6]) == ["alone", "together", "gossip", "local_sgd", "async_mean", "sync"]


@pytest.mark.parametrize(("mode", "side"), [("", "DDP"), ("--sweep", "128 MiB")], ids=["default", "sweep"])
def test_sync_times_each_side(run_benchmark, mode, side):
    networks = "[(name, kind, options | {'width': 0.02}, shape, 2, 1) for name, kind, options, shape, *_ in NETWORKS]"
    rows = run_benchmark(f"distributed.sync --rounds 1 {mode}", {"NETWORKS": networks})
    assert [cells[0] for cells in rows if cells[1] == side] == ["sFC, batch 2", "VGG19, batch 2"]


def test_uncompressed_times_each_strategy_beside_its_counterpart(run_benchmark):
    rows = run_benchmark("distributed.uncompressed --rounds 1 --millions 1 --steps 2", NARROW_MLPS)
    assert {"alone", "gossip 0.01", "push 0.1", "ddp"} <= set(column(rows, 1))
    assert [cells[1] for cells in rows if cells[-1]] == ["persyn 100", "persyn 10", "sync"]


def test_custom_twins_end_with_the_losses_of_the_built_in_ones(run_benchmark):
    rows = run_benchmark("methods.custom_twins --rounds 1", {"STEPS_PER_EPOCH": 4, "EPOCHS_PER_ROUND": 1})
    assert set(column(rows, 1)) == {"1", "2"}
    assert rows[0][-1] == rows[-1][-1] == "equal"


def test_noise_times_its_measurement_on_one_rank_and_on_two(run_benchmark):
    rows = run_benchmark("methods.noise --rounds 1", {"NETWORKS": {"MLP": ({"name": "mlp", "widths": [8]}, 2)}})
    assert [cells[:2] for cells in rows] == [["1", "MLP"], ["2", "MLP"]]


def test_memory_measures_each_phase_of_a_pruned_run(run_benchmark):
    pytest.importorskip("peft")
    (cells,) = run_benchmark("training.memory --models gpt2 --cases budget --places host", {"GPTS": {"gpt2": TINY_GPT}})
    assert cells[:3] == ["gpt2", "budget", "host"]
    assert all(cells)


def test_startup_times_our_commands_and_the_plain_scripts(run_benchmark):
    rows = run_benchmark("training.startup --rounds 1")
    assert {"structlearn, a run that is done", "a plain script", "torchrun, DDP, two ranks"} <= set(column(rows))


def test_twins_count_the_samples_of_their_baselines(run_benchmark):
    constants = {"STEPS": 50, "PLAIN": "PLAIN | {'model': {'name': 'mlp', 'widths': [8]}}"}
    rows = run_benchmark("training.twins --rounds 1", constants)
    assert {"interrupted twice", "a swept script", "two ranks that accumulate and balance"} <= set(column(rows))
