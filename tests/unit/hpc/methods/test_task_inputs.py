"""Methods take their example from a task's first call of the model, and a run keeps the layers that it began with."""

import shutil

import pytest
import torch
from torch import nn

import structlearn
from structlearn import ConfigError
from structlearn.hpc.methods import layer_choices
from structlearn.hpc.methods.task_inputs import TaskTrial, restore_inputs, store_inputs
from structlearn.torch_utils.example_inputs import call_with_arguments

pytestmark = pytest.mark.cpu

CPU = torch.device("cpu")
START = torch.randn(96, 2, 8, generator=torch.Generator().manual_seed(0))
TRAJECTORIES = [{"u": torch.stack([u, u.roll(1, -1), u.roll(2, -1)])} for u in START]
CLUSTERS = [{"positions": x, "forces": -x} for x in START[:, 0, :3]]
METHODS = {
    "budget": {"pruning": {"name": "budget", "flops": 0.5}},
    "scalp": {"pruning": {"name": "scalp", "target": {"flops": 0.5}}},
    "shade": {"regularizers": [{"name": "shade"}]},
}


class Stepper(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Conv1d(2, 16, 3, padding=1), nn.GELU(), nn.Conv1d(16, 2, 1))

    def forward(self, u, *, dt):
        return u + dt * self.layers(u)


class Rollout:
    def loss(self, model, batch):
        first = model(batch["u"][:, 0], dt=0.5)
        return (torch.stack([first, model(first, dt=0.5)], 1) - batch["u"][:, 1:]).square().mean()


def energy():
    return nn.Sequential(nn.Linear(3, 16), nn.SiLU(), nn.Linear(16, 1))


class Forces:
    def loss(self, model, batch):
        x = batch["positions"].requires_grad_()
        (slope,) = torch.autograd.grad(model(x).sum(), x, create_graph=model.training)
        return (slope + batch["forces"]).square().mean()


class Field(nn.Module):
    """It relies on its caller for gradients."""

    def __init__(self):
        super().__init__()
        self.energy = energy()

    def forward(self, x):
        return torch.autograd.grad(self.energy(x).sum(), x, create_graph=self.training)[0]


class FieldForces:
    def loss(self, model, batch):
        return (model(batch["positions"].requires_grad_()) + batch["forces"]).square().mean()


# Each has its hidden layer, and the FLOPs of one hidden unit.
PROBLEMS = {
    "rollout": (Stepper, Rollout, TRAJECTORIES, 2 * 8 * (2 * 3 + 2)),
    "forces in the task": (energy, Forces, CLUSTERS, 2 * (3 + 1)),
    "forces in the model": (Field, FieldForces, CLUSTERS, 2 * 2 * (3 + 1)),
}


def train(run_dir, build, task, samples, **keys):
    keys = {"epochs": 3, "optimizer": {"name": "adam", "lr": 0.01}} | keys
    data = {"name": {"train": samples[:64], "valid": samples[64:]}, "batch_size": 8}
    model = {"name": f"{__name__}:{build.__name__}"} | keys.pop("model", {})
    return structlearn.train(model=model, task=task(), data=data, run_dir=run_dir, progress="none", **keys)


def layers_of(model, kinds):
    return [layer for layer in model.modules() if isinstance(layer, kinds)]


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("problem", PROBLEMS)
def test_a_method_trains_with_a_task_and_loads_without_it(tmp_path, problem, method):
    build, task, samples, unit_flops = PROBLEMS[problem]
    summary = train(tmp_path / "run", build, task, samples, **METHODS[method])
    model = structlearn.load(shutil.copytree(tmp_path / "run", tmp_path / "without objects"))
    held_out = torch.utils.data.default_collate(samples[64:])
    assert summary["valid_loss"] == pytest.approx(task().loss(model, held_out).item(), rel=1e-4)
    width = len(layers_of(model, nn.Linear | nn.Conv1d)[0].weight)
    assert width == 16 if method == "shade" else width <= 8
    assert summary["flops"] == width * unit_flops
    assert len(layers_of(model, nn.BatchNorm1d)) == (method == "scalp" and problem == "rollout")


class Bounded(Field):
    def forward(self, x, bound=torch.tanh):
        return bound(self.energy(x))


class WithFunction:
    def loss(self, model, batch):
        return model(batch[0], bound=torch.sigmoid).mean()


class OfMarkedPoints:
    """Only some samples count, and the example has none of them."""

    def loss(self, model, batch):
        x = batch[0][batch[1] > 0].requires_grad_()
        loss = model(x).square().sum()
        return loss + torch.autograd.grad(model(x).sum(), x, create_graph=True)[0].square().sum() if len(x) else loss


POINTS = [(x, torch.tensor(float(number % 4 == 3))) for number, x in enumerate(START[:, 0, :3])]


def test_a_run_loads_although_its_task_passes_a_function(tmp_path):
    train(tmp_path, Bounded, WithFunction, POINTS, **METHODS["budget"])
    assert len(structlearn.load(tmp_path).energy[0].weight) <= 8


class BoundedStepper(Stepper):
    def forward(self, u, *, dt, bound=torch.tanh):
        return bound(super().forward(u, dt=dt))


class BoundedStep:
    def loss(self, model, batch):
        return (model(batch["u"][:, 0], dt=0.5, bound=torch.sigmoid) - batch["u"][:, 1]).square().mean()


def test_a_function_among_the_keywords_leaves_the_other_arguments_in_the_example(tmp_path):
    summary = train(tmp_path, BoundedStepper, BoundedStep, TRAJECTORIES, **METHODS["budget"])
    model, held_out = structlearn.load(tmp_path), torch.utils.data.default_collate(TRAJECTORIES[64:])
    assert len(model.layers[0].weight) <= 8
    assert summary["valid_loss"] == pytest.approx(BoundedStep().loss(model, held_out).item(), rel=1e-4)


def test_a_branch_that_the_example_misses_gets_its_flops_and_no_batch_norm(tmp_path):
    summary = train(tmp_path, energy, OfMarkedPoints, POINTS, pruning={"name": "scala"})
    assert summary["flops"] == 16 * 2 * (3 + 1)
    assert not layers_of(structlearn.load(tmp_path), nn.BatchNorm1d)


def test_a_pruned_force_field_is_pruned_further(tmp_path):
    train(tmp_path / "half", Field, FieldForces, CLUSTERS, **METHODS["budget"])
    keys = {"model": {"weights": str(tmp_path / "half")}, "pruning": {"name": "budget", "flops": 0.5, "multiple_of": 1}}
    train(tmp_path / "quarter", Field, FieldForces, CLUSTERS, **keys)
    assert structlearn.load(tmp_path / "quarter").energy[0].weight.shape == (4, 3)


class WithInputs(Field):
    @torch.enable_grad()
    def forward(self, x):
        x = x.detach().requires_grad_()
        return self.energy(x), x


@torch.enable_grad()
def force_loss(outputs, forces):
    return (torch.autograd.grad(outputs[0].sum(), outputs[1], create_graph=True)[0] + forces).square().mean()


def test_a_custom_loss_that_differentiates_gets_no_batch_norm(tmp_path):
    data = START[:, 0, :3], -START[:, 0, :3]
    keys = {"loss": force_loss, "pruning": "scala", "epochs": 1, "progress": "none"}
    structlearn.train(model=f"{__name__}:WithInputs", data=data, run_dir=tmp_path, **keys)
    assert not layers_of(structlearn.load(tmp_path), nn.BatchNorm1d)


class Noisy:
    calls = 0

    def loss(self, model, batch):
        self.calls += 1
        return model(batch.add_(1), dt=torch.rand(()))


def test_the_first_call_is_taken_without_a_trace_and_can_be_stored():
    task, model, batch, before = Noisy(), Stepper(), START[:2].clone(), torch.get_rng_state()
    found = TaskTrial(task, CPU, 10).first_call(model, batch, CPU)
    assert (task.calls, torch.equal(batch, START[:2]), torch.equal(before, torch.get_rng_state())) == (0, True, True)
    expected = model(START[:2] + 1, dt=torch.rand((), generator=torch.Generator().manual_seed(0)))
    assert torch.equal(call_with_arguments(model, restore_inputs(store_inputs(found))), expected)


class Penalized:
    def loss(self, model, batch):
        x = batch["positions"].requires_grad_()
        outputs = model(x)
        (slope,) = torch.autograd.grad(outputs.sum(), x, create_graph=model.training)
        return outputs.square().mean() + slope.square().mean()


def test_a_begun_run_keeps_its_batch_norms(tmp_path, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(layer_choices, "layers_unfit_for_batch_norm", lambda *_: ())
        train(tmp_path, energy, Penalized, CLUSTERS, epochs=1, pruning="scala")
    assert layers_of(structlearn.load(tmp_path), nn.BatchNorm1d)
    train(tmp_path, energy, Penalized, CLUSTERS, epochs=2, pruning="scala")
    assert layers_of(structlearn.load(tmp_path), nn.BatchNorm1d)


def test_a_run_without_batch_norms_resumes_bit_for_bit(tmp_path):
    train(tmp_path / "whole", energy, Forces, CLUSTERS, epochs=2, pruning="scala")
    for epochs in (1, 2):
        train(tmp_path / "resumed", energy, Forces, CLUSTERS, epochs=epochs, pruning="scala")
    x = START[:, 0, :3]
    assert torch.equal(structlearn.load(tmp_path / "whole")(x), structlearn.load(tmp_path / "resumed")(x))


def test_alrao_is_refused_with_a_task(tmp_path):
    with pytest.raises(ConfigError, match="alrao has its own loss"):
        train(tmp_path, Stepper, Rollout, TRAJECTORIES, optimizer="alrao")


def line_operator():
    return nn.Sequential(nn.Linear(8, 8), nn.GELU(), nn.Conv1d(2, 2, 1))


@pytest.mark.parametrize(("is_stored", "head"), [(False, "2"), (True, "0")])
def test_a_run_keeps_the_head_that_it_began_with(tmp_path, monkeypatch, is_stored, head):
    def run(epochs):
        data = {"train": (START[:64], START[:64]), "valid": (START[64:], START[64:])}
        keys = {"model": f"{__name__}:line_operator", "optimizer": "alrao", "progress": "none"}
        return structlearn.train(data=data, epochs=epochs, run_dir=tmp_path, **keys)

    with monkeypatch.context() as earlier_release:
        if is_stored:
            earlier_release.setattr("structlearn.alrao.model_wrapper._guess_output_layer", lambda _: "0")
        run(1)
    summary, model = run(2), structlearn.load(tmp_path)
    assert model.head == head
    assert summary["valid_loss"] == pytest.approx((model(START[64:]) - START[64:]).square().mean().item())
