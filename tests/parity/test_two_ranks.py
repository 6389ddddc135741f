"""Two ranks of a run train a user's program as torch's DistributedDataParallel does."""

import subprocess
import sys

import pytest
import torch

from structlearn.hpc.run_folder import read_status
from tests.parity.harness import PROBE, differences, join_batches, read_order
from tests.parity.plain_loop import train_plainly
from tests.parity.programs import PROGRAMS, build_program

pytestmark = [pytest.mark.cpu, pytest.mark.parallel]


@pytest.fixture(scope="module")
def launch(request, environment, tmp_path_factory):
    """Train the programs of all selected cases in one launch, and return its folder and its output."""
    cases = [item for item in request.session.items if item.path == request.path]
    names = sorted({case.callspec.params["name"] for case in cases})
    folder = tmp_path_factory.mktemp("ranks")
    command = [sys.executable, "-m", "tests.parity.two_ranks", str(folder), *names]
    done = subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert all((folder / f"{name}-0.pt").exists() for name in names), done.stderr
    return folder, done.stderr


@pytest.mark.parametrize("name", PROGRAMS)
def test_two_ranks_equal_ddp(name, launch):
    folder, output = launch
    status = read_status(folder / name)
    assert (status.get("state"), status.get("world_size")) == ("done", 2), output.partition(f"--- {name}\n")[2]
    if name == "ignore_index":  # unlike under DDP, ranks count by their labeled pixels, as in one large batch
        history = train_plainly(build_program(name), join_batches(*read_order(folder / PROBE)))
    else:
        history = torch.load(folder / f"{name}-0.pt")
    assert differences(name, folder / name, history) == {}


@pytest.mark.parametrize("name", ["buffer_that_training_reads"])
def test_the_comparison_notices_the_buffers_of_the_other_rank(name, launch):
    folder, _ = launch
    assert "weights" in differences(name, folder / name, torch.load(folder / f"{name}-1.pt"))
