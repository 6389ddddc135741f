"""Reading a model with BatchNorm changes nothing in it, starts no collective, and is cheap in every step."""

import copy

import pytest
import torch
from torch import distributed, nn

import structlearn
from tests.unit.structlearn.training.test_one_line import Net, assert_same, through_file, train, trained

READS = pytest.mark.parametrize("read", [nn.Module.state_dict, copy.deepcopy])


class Contrast(Net):
    """Updates a momentum encoder and two queues in any mode."""

    def __init__(self):
        super().__init__()
        self.key = copy.deepcopy(self.body).requires_grad_(False)
        self.register_buffer("queue", torch.zeros(8))
        self.bank, self.counts = torch.zeros(8), {"calls": 0}

    def forward(self, x):
        with torch.no_grad():
            self.key[0].weight.data = self.key[0].weight.lerp(self.body[0].weight, 0.1)
            self.key[3].weight.lerp_(self.body[3].weight, 0.1)
            self.queue += self.key(x).mean(0)
            self.bank += self.queue
        self.counts["calls"] += 1
        return super().forward(x)


@READS
def test_a_read_leaves_a_momentum_encoder_and_its_queues_alone(read):
    def contents():
        return [*model.parameters(), *model.buffers(), model.bank, model.counts]

    model, _ = trained(build=Contrast, stop=4)
    before = copy.deepcopy(contents())
    read(model)
    assert_same(contents(), before)


@READS
def test_reads_in_every_step_cost_under_a_tenth_and_a_checkpoint_has_fitted_statistics(read):
    model, passes = Net(), []
    optimizer = structlearn.optimizer(model)
    model.head.register_forward_hook(lambda *_: passes.append(1))
    for step in range(30):
        train(model, optimizer, start=step, stop=step + 1)
        read(model)
    assert len(passes) <= 33
    assert_same(model.state_dict(), trained(stop=30)[0].eval().state_dict())


def test_routine_reads_resume_exactly():
    def read_after(step, model, optimizer):
        train(model, optimizer, start=step, stop=step + 1)
        return model.state_dict()

    whole, resumed = trained(stop=0), trained(stop=0)
    for step in range(4):
        read_after(step, *whole)
    for new, old in zip(resumed, whole, strict=True):
        new.load_state_dict(through_file(old.state_dict()))
    assert_same(read_after(4, *resumed), read_after(4, *whole))


@pytest.fixture
def process_group():
    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    yield
    distributed.destroy_process_group()


@pytest.mark.cpu
@pytest.mark.usefixtures("process_group")
@pytest.mark.parametrize(
    "collective",
    [distributed.all_reduce, lambda x: distributed.all_gather([x.clone()], x), lambda _: distributed.barrier()],
)
def test_a_read_starts_no_collective(collective):
    finished = []
    late, early, plain = (trained(stop=3)[0] for _ in range(3))
    for module in (late.head, early.body):
        module.register_forward_pre_hook(lambda _, args: finished.append(collective(args[0])))
    assert_same(late.state_dict(), plain.state_dict())
    with pytest.warns(UserWarning, match="calls a collective before them"):
        early.state_dict()
    assert not finished
