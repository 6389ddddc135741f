"""Methods follow the model's device, whatever torch's default device is, and wherever the model goes afterwards."""

import ast
import copy
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils._pytree import tree_map_only

import structlearn
from structlearn import methods
from structlearn.methods.method import Method

ALL = sorted(
    name for name, kind in vars(methods).items() if isinstance(kind, type) and issubclass(kind, Method) and kind.name
)
STEPS = 4
TARGET = {"target": {"flops": 0.6, "until_step": 2}}
OPTIONS = {
    "bn_lasso": TARGET,
    "budget": {"flops": 0.6, "until_step": 2},
    "gossip": {"rho": 0.5},
    "local_sgd": {"tau": 2},
    "norm": TARGET,
    "scalp": TARGET,
    "shrinknets": TARGET,
    "swa": {"steps": STEPS},
}
FACTORIES = {"arange", "as_tensor", "empty", "eye", "full", "linspace", "ones", "tensor", "zeros"}
FACTORIES |= {"rand", "randint", "randn", "randperm"}


def network():
    layers = nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Linear(32, 16), nn.ReLU()
    return nn.Sequential(*layers, nn.Linear(16, 3)).cuda()


def start(name, batches_device="cuda", **options):
    torch.manual_seed(0)
    batch = torch.randn(6, 1, 4, 4, device="cuda"), torch.arange(6, device="cuda") % 3
    method = (
        methods.distill(teacher=network()) if name == "distill" else getattr(methods, name)(**OPTIONS.get(name, {}))
    )
    batches = [tuple(tensor.to(batches_device) for tensor in batch)]
    run = structlearn.prepare(network(), method, batches=batches, samples=100, steps=STEPS, seed=0, **options)
    run.optimizer()
    return run, batch


def train(run, batch, steps):
    for _ in range(steps):
        run.loss(run.model(batch[0]), batch[1]).backward()
        run.active_optimizer.step()
        run.active_optimizer.zero_grad()


@pytest.mark.gpu
@pytest.mark.parametrize(("name", "trained"), [*((name, None) for name in ALL), ("budget", True)])
def test_a_method_trains_with_a_default_device_and_exports_after_a_move_to_the_cpu(name, trained):
    with torch.device("cuda", 0):
        first, batch = start(name, trained=trained)
        train(first, batch, 1)
        run, _ = start(name, trained=trained)
        run.load_state_dict(tree_map_only(torch.Tensor, torch.Tensor.cpu, copy.deepcopy(first.state_dict())))
        train(run, batch, STEPS - 1)
        run.end_epoch(0.5)
        exported = run.export_model()
        outputs = exported(batch[0])
    if run.pruner is not None:
        assert sum(map(torch.numel, exported.parameters())) < sum(map(torch.numel, network().parameters()))
    run.model.cpu()  # as Lightning does at the end of fit
    torch.testing.assert_close(run.export_model()(batch[0].cpu()), outputs.cpu(), atol=1e-2, rtol=1e-2)


@pytest.mark.gpu
@pytest.mark.parametrize(
    ("name", "trained"),
    [
        ("budget", False),
        ("budget", True),
        ("scalp", False),
        ("norm", False),
        ("bn_lasso", False),
        ("shrinknets", False),
    ],
)
def test_an_export_before_the_last_cut_follows_the_model_to_the_cpu(name, trained):
    run, batch = start(name, trained=trained)
    train(run, batch, 1)
    run.model.cpu()
    with pytest.warns(UserWarning, match="cut at once"):
        assert run.export_model()(batch[0].cpu()).shape == (6, 3)


@pytest.mark.gpu
@pytest.mark.parametrize(("name", "trained"), [*((name, None) for name in ALL), ("budget", True)])
def test_a_method_takes_its_example_and_batches_from_the_cpu(name, trained):
    run, batch = start(name, "cpu", trained=trained)
    train(run, batch, STEPS)
    run.end_epoch(0.5)
    assert run.export_model()(batch[0]).isfinite().all()


@pytest.mark.gpu
def test_a_seed_leaves_the_generator_of_the_device_to_which_the_model_moves_later():
    model = network().cpu()
    before = torch.cuda.get_rng_state()
    structlearn.prepare(model, methods.alrao(), seed=1)
    assert torch.cuda.get_rng_state().equal(before)


def test_only_layers_create_tensors_on_the_default_device():
    package, found = Path(structlearn.__file__).parent, []
    for path in package.rglob("*.py"):
        if path.relative_to(package).parts[0] in {"hpc", "jobs", "analysis", "models"}:
            continue
        source = path.read_text(encoding="utf-8")
        if path.stem == "switch_layer" or not any(f"torch.{name}(" in source for name in FACTORIES):
            continue
        nodes = [ast.parse(source)]
        while nodes:
            node = nodes.pop()
            if isinstance(node, ast.FunctionDef) and node.name == "__init__" and "register_buffer" in ast.unparse(node):
                continue
            nodes += ast.iter_child_nodes(node)
            match node:
                case ast.Call(ast.Attribute(ast.Name("torch"), name)) if name in FACTORIES:
                    if not any(keyword.arg in {"device", None} for keyword in node.keywords):
                        found.append(f"{path}:{node.lineno}")
    assert not found, 'name the device; device="cpu" for indices and seeded draws'
