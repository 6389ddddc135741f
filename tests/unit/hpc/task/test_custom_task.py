"""A custom task's own modules and tensors are on the run's device."""

import pytest
import torch
from torch import nn

from structlearn.hpc.task.custom_loss import CustomLoss
from structlearn.hpc.task.custom_task import CustomTask


class Weighted:
    def __init__(self):
        self.criterion = nn.CrossEntropyLoss(weight=torch.tensor([1.0, 3.0]))
        self.scales = {"logits": [(torch.ones(2),)]}
        self.shift = torch.zeros(2)

    def loss(self, model, batch):
        return self.criterion(model(batch[0]) * self.scales["logits"][0][0] + self.shift, batch[1])

    def state_dict(self):
        return {"shift": self.shift}

    def load_state_dict(self, state):
        self.shift = state["shift"]


@pytest.mark.gpu
def test_a_plain_class_computes_on_the_device_also_after_a_resume():
    model, inputs, targets = nn.Linear(3, 2), torch.randn(4, 3), torch.arange(4) % 2
    expected = Weighted().loss(model, (inputs, targets))
    task = CustomTask("classification", torch.device("cuda", 0), torch.float32, name="Weighted", user=Weighted())
    batch = inputs.cuda(), targets.cuda()
    torch.testing.assert_close(task.user_loss(model.cuda(), batch)[0].cpu(), expected)
    task.load_state_dict(Weighted().state_dict())
    torch.testing.assert_close(task.user_loss(model, batch)[0].cpu(), expected)


@pytest.mark.gpu
def test_what_a_task_uses_on_the_cpu_stays_there():
    class Counting:
        def __init__(self):
            self.seen = torch.zeros(2)

        def loss(self, model, batch):
            self.seen += batch[1].cpu().bincount()
            return nn.functional.cross_entropy(model(batch[0]), batch[1])

    task = CustomTask("classification", torch.device("cuda", 0), torch.float32, name="Counting", user=Counting())
    task.user_loss(nn.Linear(3, 2).cuda(), (torch.randn(3, 3).cuda(), torch.tensor([0, 1, 1]).cuda()))
    assert task.user.seen.is_cpu
    assert task.user.seen.tolist() == [1, 2]


@pytest.mark.gpu
def test_a_loss_of_a_plain_class_computes_on_the_device():
    class Loss(Weighted):
        def __call__(self, outputs, targets):
            return self.criterion(outputs + self.shift, targets)

    outputs, targets = torch.randn(4, 2, requires_grad=True), torch.arange(4) % 2
    torch.testing.assert_close(CustomLoss("Loss", Loss())(outputs.cuda(), targets.cuda()), Loss()(outputs, targets))
