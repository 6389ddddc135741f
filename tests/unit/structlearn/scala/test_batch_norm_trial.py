"""A scaling adds no BatchNorm where that would take the wrong axis, or change a derivative by the inputs."""

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods
from structlearn.scala.batch_norm_trial import layers_unfit_for_batch_norm
from structlearn.training import method_setup


def perceptron():
    return nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1))


def slope(model, x, **options):
    return torch.autograd.grad(model(x.requires_grad_()).sum(), x, **options)[0]


LOSSES = {
    "plain": (lambda model, x: model(x), False),
    "adversarial example": (lambda model, x: model(x + slope(model, x).sign()), False),
    "by the weights": (lambda model, x: torch.autograd.grad(model(x).sum(), model[0].weight, create_graph=True), False),
    "autograd": (lambda model, x: slope(model, x, create_graph=True), True),
    "func.grad": (lambda model, x: torch.func.grad(lambda x: model(x).sum())(x), True),
    "func.jvp": (lambda model, x: torch.func.jvp(model, (x,), (torch.ones_like(x),)), True),
    "func.jacfwd": (lambda model, x: torch.func.jacfwd(model)(x), True),
    "vmap of jacrev": (lambda model, x: torch.vmap(torch.func.jacrev(model))(x), True),
}


@pytest.mark.filterwarnings("ignore:`torch.jit.script`:FutureWarning")  # from forward mode in torch
@pytest.mark.parametrize("name", LOSSES)
def test_only_a_trained_derivative_by_the_inputs_rules_out_all_layers(name):
    loss, differentiates = LOSSES[name]
    unfit = layers_unfit_for_batch_norm(perceptron(), lambda model: loss(model, torch.randn(4, 3)))
    assert unfit == (("0", "2") if differentiates else ())


class Field(nn.Module):
    def __init__(self):
        super().__init__()
        self.energy = perceptron()

    def forward(self, x):
        return slope(self.energy, x.detach(), create_graph=self.training)


def test_in_a_loop_the_force_on_a_sample_is_that_of_its_own_energy():
    x = torch.randn(6, 3)
    model = structlearn.prepare(Field(), methods.scala(), example=x[:2], task="regression").model
    torch.testing.assert_close(model(x), torch.stack([torch.func.grad(lambda one: model.energy(one)[0])(y) for y in x]))


class Lifted(nn.Module):
    def __init__(self):
        super().__init__()
        self.lift, self.mix, self.head = nn.Linear(3, 8), nn.Conv1d(8, 8, 1), nn.Conv1d(8, 1, 1)

    def forward(self, x):
        return self.head(self.mix(self.lift(x).relu().mT).relu())


def norms(model):
    return [name for name, layer in model.named_modules() if isinstance(layer, nn.BatchNorm1d)]


@pytest.mark.parametrize("positions", [5, 8])
def test_a_linear_layer_on_fields_gets_none_but_a_convolution_does(positions):
    x = torch.randn(4, positions, 3)
    model = structlearn.prepare(Lifted(), methods.scala(), example=x).model
    assert norms(model) == ["mix.1"]
    assert model(x).shape == (4, 1, positions)


def test_a_stored_state_brings_its_batch_norms(monkeypatch):
    x = torch.randn(4, 8, 3)

    def prepared():
        run = structlearn.prepare(Lifted(), methods.scala(), example=x, task="regression")
        return run, run.optimizer()

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(method_setup, "layers_unfit_for_batch_norm", lambda *_: ())
        stored = prepared()
    resumed = prepared()
    resumed[0].load_state_dict(stored[0].state_dict())
    for run, optimizer in (stored, resumed):
        run.loss(run.model(x), torch.ones(4, 1, 8)).backward()
        optimizer.step()
    assert norms(resumed[0].model) == ["lift.1", "mix.1"]
    torch.testing.assert_close(resumed[0].model(x), stored[0].model(x))
