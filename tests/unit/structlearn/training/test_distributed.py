"""Synchronous training of one model by several ranks, with torch.distributed."""

import subprocess
import sys

import pytest
import torch

from structlearn.budget.cut_schedule import MAX_CUTS

ALRAO = """
import sys
import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
import structlearn
from structlearn import methods as m

rank = int(sys.argv[2])
device = torch.device("cuda", rank % torch.cuda.device_count()) if torch.cuda.is_available() else "cpu"
distributed.init_process_group("gloo", init_method=f"file://{sys.argv[1]}/store", rank=rank, world_size=2)
torch.manual_seed(0)
net = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 3)).to(device)
run = structlearn.prepare(net, m.alrao(lr_max=1.0))
optimizer = run.optimizer()
model = DistributedDataParallel(run.model)
torch.manual_seed(1 + rank)
for step in range(20):
    inputs = torch.randn(16, 4).to(device)
    if (step, rank) == (10, 1):
        inputs *= 1e6  # one process alone sees a loss out of bounds
    run.loss(model(inputs), inputs[:, :3].argmax(1)).backward()
    optimizer.step()
    optimizer.zero_grad()
torch.save([run.state_dict()["model"], optimizer.rates], f"{sys.argv[1]}/{rank}.pt")
distributed.barrier()
distributed.destroy_process_group()
"""


AUTO = """
import sys
import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
import structlearn
from structlearn import methods as m

rank = int(sys.argv[2])
device = torch.device("cuda", rank % torch.cuda.device_count()) if torch.cuda.is_available() else "cpu"
distributed.init_process_group("gloo", init_method=f"file://{sys.argv[1]}/store", rank=rank, world_size=2)
torch.manual_seed(rank)  # other weights, until the wrapper broadcasts them
run = structlearn.prepare(nn.Sequential(nn.Linear(4, 64), nn.ReLU(), nn.Linear(64, 3)).to(device), m.auto())
optimizer = run.optimizer()
model = DistributedDataParallel(run.model)
for step in range(32):
    inputs = torch.randn(16, 4).to(device) * (torch.nan if (step, rank) == (10, 1) else 5)
    run.loss(model(inputs), inputs[:, :3].argmax(1)).backward()
    optimizer.step()
    optimizer.zero_grad()
assert run.acting[0].health.recoveries == 1
torch.save([run.model.state_dict(), run.export_model().state_dict()], f"{sys.argv[1]}/{rank}.pt")
distributed.barrier()
distributed.destroy_process_group()
"""


LATE_CHANGES = """
import sys
import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
import structlearn
from structlearn import methods as m

rank = int(sys.argv[2])
device = torch.device("cuda", rank % torch.cuda.device_count()) if torch.cuda.is_available() else "cpu"
distributed.init_process_group("gloo", init_method=f"file://{sys.argv[1]}/store", rank=rank, world_size=2)
torch.manual_seed(rank)
net = nn.Sequential(nn.Linear(4, 64), nn.ReLU(), nn.Linear(64, 3)).to(device)
net[0].requires_grad_(False)
run = structlearn.prepare(net, m.auto())
optimizer = run.optimizer()
if rank == 0:
    run.model.load_state_dict({name: 3 * value for name, value in net.state_dict().items()})
model = DistributedDataParallel(run.model)
before = run.model[0].weight.clone()
for step in range(20):
    run.model[0].requires_grad_(step >= 10)
    inputs = torch.randn(16, 4).to(device)
    run.loss(model(inputs), inputs[:, :3].argmax(1)).backward()
    optimizer.step()
    optimizer.zero_grad()
assert not run.model[0].weight.equal(before)
torch.save([run.model.state_dict(), run.state_dict()["model"]], f"{sys.argv[1]}/{rank}.pt")
distributed.barrier()
distributed.destroy_process_group()
"""


BUDGET = """
import sys
import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
import structlearn
from structlearn import methods as m

rank = int(sys.argv[2])
distributed.init_process_group("gloo", init_method=f"file://{sys.argv[1]}/store", rank=rank, world_size=2)
torch.manual_seed(rank)
net = nn.Sequential(nn.Linear(4, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 3))
if rank == 0:
    net[1].num_batches_tracked += 1000  # as in a checkpoint
run = structlearn.prepare(net, m.budget(flops=0.5), example=torch.randn(2, 4), steps=20)
optimizer = run.optimizer(torch.optim.Adam)
model = DistributedDataParallel(run.model)
for step in range(20):
    inputs = torch.randn(16, 4)
    run.loss(model(inputs), inputs[:, :3].argmax(1)).backward()
    optimizer.step()
    optimizer.zero_grad()
rules = {"max_cuts": torch.tensor(run.pruner.schedule.max_cuts)}
torch.save([dict(run.model.named_parameters()), rules], f"{sys.argv[1]}/{rank}.pt")
distributed.barrier()
distributed.destroy_process_group()
"""


def test_all_processes_prune_alike_when_only_the_first_has_pretrained_weights(tmp_path, environment):
    assert_both_ranks_save_the_same(BUDGET, tmp_path, environment)
    weights, rules = torch.load(tmp_path / "1.pt")
    assert weights["0.weight"].shape == (16, 4), "half of the FLOPs are half of the 32 units"
    assert weights["3.weight"].shape == (3, 16)
    assert rules["max_cuts"] == MAX_CUTS, "the second process follows the rules for pretrained weights"


def test_processes_stay_identical_when_one_loads_weights_and_all_unfreeze_a_layer(tmp_path, environment):
    assert_both_ranks_save_the_same(LATE_CHANGES, tmp_path, environment)


def test_all_processes_judge_alraos_output_layers_alike(tmp_path, environment):
    assert_both_ranks_save_the_same(ALRAO, tmp_path, environment)


@pytest.mark.device_ci
def test_auto_keeps_processes_identical_through_a_recovery(tmp_path, environment):
    assert_both_ranks_save_the_same(AUTO, tmp_path, environment)


def assert_both_ranks_save_the_same(program, tmp_path, environment):
    (tmp_path / "body.py").write_text(program)
    command = [sys.executable, str(tmp_path / "body.py"), str(tmp_path)]
    ranks = [subprocess.Popen([*command, str(rank)], env=environment) for rank in range(2)]
    try:
        assert [each.wait(timeout=300) for each in ranks] == [0, 0]
    finally:
        for each in ranks:
            each.kill()
            each.wait(timeout=60)
    first, second = (torch.load(tmp_path / f"{rank}.pt") for rank in range(2))
    for one, other in zip(first, second, strict=True):
        assert all(torch.equal(one[name], other[name]) for name in one)
