"""A user's loop on a model that `fully_shard` has split. The cases are in programs/sharded_loop.py."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).parent / "programs" / "sharded_loop.py"


@pytest.fixture
def run_cases(tmp_path, environment):
    def run(ranks, *cases):
        env = environment | {"GLOO_SOCKET_IFNAME": "lo"}
        command = [sys.executable, str(PROGRAM), str(tmp_path), str(ranks), *cases]
        result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=280, check=False)
        assert result.returncode == 0, result.stderr

    return run


@pytest.mark.device_ci
def test_auto_trains_exports_and_resumes_as_without_shards(run_cases):
    run_cases(
        2,
        "auto_equals_ddp",
        "matrix_steps_do_not_depend_on_the_shards",
        "export_is_plain",
        "resuming_is_exact",
        "misuse_is_refused",
    )


def test_other_methods_and_loops_work_too(run_cases):
    run_cases(
        2,
        "other_methods_equal_ddp",
        "all_ways_resume",
        "earlier_weights_are_loaded",
        "evaluation_changes_nothing",
        "divergence_is_undone",
        "batches_may_differ",
        "options_of_fsdp_work",
        "later_sharding_and_runs_are_refused",
    )


def test_other_places_of_the_state_work_too(run_cases):
    run_cases(2, "large_and_unused_layers_resume", "offloading_changes_nothing")


def test_other_meshes_work_too(run_cases):
    run_cases(4, "auto_equals_ddp", "matrix_steps_do_not_depend_on_the_shards", "resuming_is_exact")
