"""A user's optimizer, which keeps a part of its state in attributes, and a user's metric."""

from collections import deque

import torch


class Normalized(torch.optim.Optimizer):
    """Divides the gradient by the mean of its last norms, and warms up."""

    def __init__(self, params, lr=0.1):
        super().__init__(params, {"lr": lr})
        self.steps = 0
        self.norms = deque(maxlen=4)

    @torch.no_grad()
    def step(self):
        self.steps += 1
        gradients = [weight.grad for group in self.param_groups for weight in group["params"]]
        self.norms.append(float(torch.cat([gradient.flatten() for gradient in gradients]).norm()))
        scale = min(1, self.steps / 8) * len(self.norms) / sum(self.norms)
        for group in self.param_groups:
            for weight in group["params"]:
                weight.sub_(weight.grad, alpha=scale * group["lr"])


def margin(outputs, targets):
    best, second = outputs.softmax(-1).topk(2).values.unbind(-1)
    return (best - second).mean()
