"""DistributedDataParallel and torch.compile around a model that is cut."""

import subprocess
import sys
from contextlib import nullcontext

import pytest
import torch
from budget_loops import prepared, problem, train
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn.pruning.cut_decision import Decision
from structlearn.structure import Plan
from structlearn.training.cuts import by_step

PROGRAM = """
import sys
from contextlib import nullcontext
import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
import structlearn
from structlearn import methods as m

rank = int(sys.argv[2])
device = torch.device("cuda", rank % torch.cuda.device_count()) if torch.cuda.is_available() else "cpu"
example = torch.ones(2, 4).double()

def start(*methods):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 64), nn.ReLU(), nn.Linear(64, 48), nn.ReLU(), nn.Linear(48, 3)).double()
    net.to(device)
    run = structlearn.prepare(net, *methods, example=example, steps=12, seed=0, trained=False)
    return run, run.optimizer()

def train(run, optimizer, model, rank=0, ranks=1):
    for step in range(12):
        batch = torch.randn(16, 4, generator=torch.Generator().manual_seed(step)).double().to(device)
        for part, inputs in enumerate(batch.chunk(ranks)[rank].chunk(2)):
            with model.no_sync() if ranks > 1 and not part else nullcontext():
                (run.loss(model(inputs), inputs[:, :3].argmax(1)) / 2).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 4 == 3:
            run.end_epoch(step)
    assert run.structure.plan
    return run.export_model().state_dict()

def one_line(wrap, rank=0, ranks=1):
    torch.manual_seed(rank)
    net = nn.Sequential(nn.Linear(4, 64), nn.ReLU(), nn.Linear(64, 3)).double().to(device)
    model = wrap(net)
    optimizer = structlearn.optimizer(model, m.schedule_free(), m.budget(flops=0.3, until_step=10), steps=12)
    for step in range(12):
        batch = torch.randn(16, 4, generator=torch.Generator().manual_seed(step)).double().to(device)
        inputs = batch.chunk(ranks)[rank]
        optimizer.zero_grad(set_to_none=False)
        nn.functional.cross_entropy(model(inputs), inputs[:, :3].argmax(1)).backward()
        optimizer.step()
    assert net[0].out_features < 20
    return net.state_dict()

line_alone = one_line(lambda net: net)
METHODS = [m.budget(flops=0.3, until_step=10), m.norm(strength=1e-3, threshold=0.5)]
alone = [train(run, optimizer, run.model) for run, optimizer in map(start, METHODS)]
distributed.init_process_group("gloo", init_method=f"file://{sys.argv[1]}/store", rank=rank, world_size=2)
for method, expected in zip(METHODS, alone):
    for options in ({}, {"gradient_as_bucket_view": True, "find_unused_parameters": True}):
        run, optimizer = start(method)
        model = run.wrap(DistributedDataParallel, **options)
        torch.testing.assert_close(train(run, optimizer, model, rank, 2), expected)
    run, optimizer = start(method)
    torch.testing.assert_close(train(run, optimizer, DistributedDataParallel(run.model), rank, 2), expected)
    run, optimizer = start(method)
    try:
        train(run, optimizer, DistributedDataParallel(run.model, process_group=distributed.new_group()), rank, 2)
    except RuntimeError as error:
        assert "structlearn.prepare(...).wrap(" in str(error), error
    else:
        raise AssertionError("a stale wrapper was used")

for options in ({}, {"gradient_as_bucket_view": True}, {"static_graph": True}):
    torch.testing.assert_close(one_line(lambda net: DistributedDataParallel(net, **options), rank, 2), line_alone)

class Block(nn.Sequential):
    def forward(self, x):
        return x + super().forward(x)

torch.manual_seed(0)
blocks = [Block(nn.Linear(4, 8), nn.PReLU(), nn.Linear(8, 4)) for _ in range(3)]
net = nn.Sequential(*blocks, nn.Linear(4, 3)).double().to(device)
run = structlearn.prepare(net, m.budget(parameters=40), example=example, steps=12, trained=False)
optimizer = run.optimizer()
train(run, optimizer, run.wrap(DistributedDataParallel), rank, 2)  # it must not wait for gradients of a removed block
assert 0 in run.structure.widths.values()
distributed.barrier()
distributed.destroy_process_group()
"""


def test_two_ranks_equal_one_across_cuts_and_a_stale_wrapper_is_an_error(tmp_path, environment):
    (tmp_path / "body.py").write_text(PROGRAM)
    command = [sys.executable, str(tmp_path / "body.py"), str(tmp_path)]
    ranks = [subprocess.Popen([*command, str(rank)], env=environment) for rank in range(2)]
    try:
        assert [each.wait(timeout=300) for each in ranks] == [0, 0]
    finally:
        for each in ranks:
            each.kill()


@pytest.mark.parametrize("way", ["wrap", "torch.compile", "in place"])
def test_a_compiled_model_is_compiled_for_its_last_shape_and_trains_the_same(way):
    """A wrapper only for that one. In place for each, of which torch allows only a few."""
    task, shapes = problem(), []

    class Model(nn.Sequential):  # torch does not compile its own modules in place
        def forward(self, x):
            return super().forward(x)

    def backend(graph, inputs):
        shapes.append({each.shape for each in inputs})
        return graph.forward

    task = task._replace(model=Model(*task.model))
    run, eager = (prepared(task, m.budget(flops=0.2, until_step=10)) for _ in range(2))
    optimizer, options = run.optimizer(), {"backend": backend, "fullgraph": True}
    torch.compiler.reset()
    if way == "in place":
        model = run.model.compile(**options)
    else:
        model = run.wrap(torch.compile, **options) if way == "wrap" else torch.compile(run.model, **options)
    with torch._dynamo.config.patch(cache_size_limit=1):
        train(run, optimizer, task, model=model)
    assert len(shapes) == (1 + run.structure.version if way == "in place" else 1)
    assert run.model[2].weight.shape in shapes[-1]
    train(eager, eager.optimizer(), task)
    torch.testing.assert_close(run.export_model().state_dict(), eager.export_model().state_dict())


@pytest.mark.parametrize("way", ["one line", "wrap", "prepare", "function"])
def test_long_stretches_between_cuts_run_compiled_in_one_graph_each(way, monkeypatch):
    """The LayerNorm makes the training record its inputs. The layer is so narrow that some cuts remove nothing."""
    monkeypatch.setattr(by_step, "MIN_COMPILED_STEPS", 4)
    model = nn.Sequential(nn.Linear(8, 16), nn.LayerNorm(16), nn.Linear(16, 3))
    inputs, budget, graphs = torch.randn(4, 8), m.budget(flops=0.5, until_step=20), []

    def backend(graph, _inputs):
        return lambda *arguments: graphs.append(graph) or graph(*arguments)

    torch.compiler.reset()
    if way == "one line":
        optimizer = structlearn.optimizer(model, budget, steps=24)
    else:
        run = structlearn.prepare(model, budget, example=inputs, steps=24, inplace=True)
        optimizer = run.optimizer()
    if way == "wrap":
        compiled = run.wrap(torch.compile, backend=backend, fullgraph=True)
    elif way == "function":
        compiled = torch.compile(lambda x: model(x), backend=backend)  # noqa: PLW0108
    else:
        compiled = torch.compile(model, backend=backend, fullgraph=True)
    with torch._dynamo.config.patch(cache_size_limit=1):
        for _ in range(24):
            compiled(inputs).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    assert len(graphs) == (23 if way == "one line" else 24)  # its first step gives the example
    assert len(set(graphs)) == 6


def test_a_compiled_optimizer_step_makes_its_cuts():
    model, inputs, _ = problem()
    optimizer = structlearn.optimizer(model, torch.optim.SGD(model.parameters()), m.budget(flops=0.2), steps=2)
    compiled, step = torch.compile(model, backend="eager"), torch.compile(optimizer.step, backend="eager")
    compiled(inputs).sum().backward()
    step()
    assert model[0].out_features < 96


@pytest.mark.parametrize("form", ["plain", "channels_last", "compiled"])
@pytest.mark.cpu("the crash is in oneDNN's kernels")
def test_a_cut_warns_of_a_convolution_that_would_crash(form):
    model = nn.Sequential(nn.Conv2d(2, 16, 3), nn.ReLU(), nn.Conv2d(16, 3, 1, stride=2), nn.Flatten())
    model.to(memory_format=torch.channels_last if form == "channels_last" else torch.contiguous_format)
    run = prepared(problem("cnn")._replace(model=model), m.budget(flops=0.25))
    run.optimizer()
    if form == "compiled":
        run.wrap(torch.compile, backend="eager")
    with nullcontext() if form == "plain" else pytest.warns(UserWarning, match=r"convolution 2 .* multiple_of=8"):
        run.follow(Decision(Plan({"0": (0, 1, 2, 3)})))


def test_a_wrapped_model_switches_modes_and_needs_a_module():
    run = prepared(problem())
    model = run.wrap(nn.Sequential)
    assert not model.eval().training
    assert not run.model.training
    with pytest.raises(TypeError, match="returns a module, got a list"):
        run.wrap(lambda model: [model])
