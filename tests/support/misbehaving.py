"""A user's data set, model and optimizer hook that hang or allocate too much, at one place and on one rank.

MISBEHAVE="hang model 1": rank 1 hangs while the model is built.
Places: import, data, model, step, optimizer, evaluation.
"""

import os
import time

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

KIND, PLACE, RANK = os.environ["MISBEHAVE"].split()


def reach(place):
    if place != PLACE or os.environ.get("PMI_RANK", os.environ.get("OMPI_COMM_WORLD_RANK", "0")) != RANK:
        return
    if KIND == "hang":
        time.sleep(300)
    elif KIND == "allocate":
        torch.empty(10**15, dtype=torch.uint8, device="cpu")


class Samples:
    targets = [0, 1] * 100

    def __len__(self):
        return len(self.targets)

    def __getitem__(self, index):
        reach("data")
        return torch.tensor([index % 2, index / 200]), self.targets[index]


class Model(nn.Linear):
    def __init__(self, input_shape, outputs):
        super().__init__(input_shape[0], outputs)
        reach("model")

    def forward(self, inputs):
        if len(inputs) > 4:  # not in the trials before the first step
            reach("step" if self.training else "evaluation")
        return super().forward(inputs)


reach("import")
register_optimizer_step_pre_hook(lambda *_: reach("optimizer"))
