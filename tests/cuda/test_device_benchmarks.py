"""A tiny run of each script in benchmarks/ that needs a device, real or simulated."""

import pytest
from device_startup import DEVICE_VARIABLE
from simulated_cuda import LIBRARY_VARIABLE

from tests.support.tiny_benchmarks import column, run_tiny

pytestmark = [pytest.mark.gpu, pytest.mark.slow, pytest.mark.timeout(1200)]


def test_step_counts_counts_every_row(tmp_path, cold):
    """As for a user, the script has to start the simulation itself."""
    env = {key: value for key, value in cold.items() if key not in {DEVICE_VARIABLE, LIBRARY_VARIABLE, "PYTHONPATH"}}
    constants = {
        "GPT2_LAYERS": 1,
        "RESNET_BATCH": 32,
        "LLAMA_LAYERS": 0,
        "LLAMA_VOCABULARY": 4096,
        "SHARDED_WIDTHS": (16,),
    }
    rows = run_tiny(tmp_path, env, "training.step_counts --lines", constants)
    assert column(rows) == ["adamw", "auto", "sgd", "shade", "mixing", "gossip", "local_sgd", "async_mean", "sharded"]


@pytest.mark.parallel
def test_sharding_measures_the_memory_of_a_killed_and_resumed_run(tmp_path, environment):
    pytest.importorskip("peft")
    gpt = {"vocab_size": 64, "n_embd": 16, "n_head": 2, "n_layer": 1, "n_positions": 32}
    rows = run_tiny(tmp_path, environment, "distributed.sharding memory", {"training.memory:GPTS": {"gpt2": gpt}})
    assert column(rows) == ["4", "2", "1"]
    assert all(rows[0]), "four ranks pass through every phase"
