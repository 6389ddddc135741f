"""A user's methods. Each has a state without which a resumed training would end elsewhere."""

import torch

import structlearn
from structlearn.methods.method import Method
from structlearn.methods.options import section
from structlearn.regularizers import Regularizer


class OuterMomentum(structlearn.CustomExchange):
    weight_copies = ("anchor",)

    def __init__(self, tau=4):
        self.tau = tau

    def initial_state(self):
        return {"anchor": self.get_weights(), "velocity": torch.zeros_like(self.get_weights()), "means": 0}

    def after_step(self):
        if self.step % self.tau == 0:
            change = self.all_reduce(self.get_weights(), op="mean") - self.state["anchor"]
            self.state["velocity"].mul_(0.5).add_(change)
            self.state["anchor"] += self.state["velocity"]
            self.state["means"] += 1
            self.set_weights(self.state["anchor"])

    def metrics(self):
        return {"means": self.state["means"]}


class GrowingCuts(structlearn.CustomPruner):
    """Removes one unit of each layer after the first epoch, two after the third, and so on."""

    def setup(self):
        self.epochs = 0

    def after_epoch(self, epoch):
        self.epochs += 1

    def plan(self, epoch):
        if self.epochs % 2 == 0:
            return None
        norms = self.compute_scores(lambda weights: weights.norm(dim=1))
        return {name: norm.argsort()[(self.epochs + 1) // 2 :] for name, norm in norms.items()}

    def state_dict(self):
        return {"epochs": self.epochs}

    def load_state_dict(self, state):
        self.epochs = state["epochs"]


@section
class Pull(Method):
    def attach(self, model, setting):
        return PullToPast(model)


class PullToPast(Regularizer):
    """Pulls the weights to their moving average, with a strength that grows with this rank's samples of class 0."""

    def __init__(self, model):
        super().__init__(model)
        self.samples = 0
        for name, weight in model.named_parameters():
            self.parameter_state[name] = {"past": weight.detach().clone()}

    def loss(self, targets):
        self.samples += int((targets == 0).sum())
        distance = 0
        for name, state in self.parameter_state.items():
            weight = self.model.get_parameter(name)
            state["past"].lerp_(weight.detach(), 0.02)
            distance += (weight - state["past"]).square().sum()
        return 1e-4 * self.samples * distance

    def state_dict(self):
        return {"samples": self.samples}

    def load_state_dict(self, state):
        self.samples = state["samples"]


def taylor(weights, gradients):
    return (weights * gradients).sum(1).square()
