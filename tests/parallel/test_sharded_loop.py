"""A user's loop on a model that `fully_shard` has split. The cases are in programs/sharded_loop.py."""

import os
import subprocess
import sys
from pathlib import Path

PROGRAM = Path(__file__).parent / "programs" / "sharded_loop.py"


def run_cases(folder, ranks, *cases):
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    command = [sys.executable, str(PROGRAM), str(folder), str(ranks), *cases]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=280, check=False)
    assert result.returncode == 0, result.stderr


def test_auto_trains_exports_and_resumes_as_without_shards(tmp_path):
    run_cases(tmp_path, 2, "auto_equals_ddp", "export_is_plain", "resuming_is_exact", "misuse_is_refused")


def test_other_methods_and_loops_work_too(tmp_path):
    run_cases(
        tmp_path,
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


def test_other_places_of_the_state_work_too(tmp_path):
    run_cases(tmp_path, 2, "large_and_unused_layers_resume", "offloading_changes_nothing")


def test_other_meshes_work_too(tmp_path):
    run_cases(tmp_path, 4, "auto_equals_ddp", "resuming_is_exact")
