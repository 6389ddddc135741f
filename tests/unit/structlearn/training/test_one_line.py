"""`structlearn.optimizer` in small scripts with the habits of public ones."""

import copy
import gc
import io
import weakref
from functools import partial

import pytest
import torch
from devices import DEVICE
from safetensors.torch import save_file
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim import lr_scheduler

import structlearn
from structlearn import methods as m
from structlearn.training.user_loop.recent_inputs import InputRecorder

STEPS = 12
BUDGET = m.budget(flops=0.5, until_step=6)  # it cuts after the steps 1 and 6
BOTH = pytest.mark.parametrize("methods", [(), (BUDGET,)], ids=["auto", "budget"])
assert_same = partial(torch.testing.assert_close, rtol=0, atol=0)


class Net(nn.Module):
    def __init__(self, seed=0):
        super().__init__()
        torch.manual_seed(seed)
        self.body = nn.Sequential(nn.Linear(8, 48), nn.BatchNorm1d(48), nn.ReLU(), nn.Linear(48, 8))
        self.head = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 3))

    def forward(self, x):
        return self.head(self.body(x))


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.heads, self.inner, self.outer = 4, nn.Linear(8, 16), nn.Linear(16, 8)

    def forward(self, x):
        heads = self.inner(x).view(len(x), 1, self.heads, -1).transpose(1, 2)
        return x + self.outer(nn.functional.scaled_dot_product_attention(heads, heads, heads).flatten(1))


def attention(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(Block(), Block(), Block(), nn.Linear(8, 3)).to(DEVICE)


def batch(step=99):
    torch.manual_seed(step)
    return torch.randn(16, 8)


def train(call, *optimizers, start=0, stop=STEPS):
    for step in range(start, stop):
        x = batch(step)
        cross_entropy(call(x), x[:, :3].argmax(1)).backward()
        for optimizer in optimizers:
            optimizer.step()
        for optimizer in optimizers:
            optimizer.zero_grad()


def trained(*methods, build=Net, stop=STEPS):
    model = build()
    optimizer = structlearn.optimizer(model, *methods, steps=STEPS)
    train(model, optimizer, stop=stop)
    return model, optimizer


def through_file(value):
    file = io.BytesIO()
    torch.save(value, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def size(model):
    return sum(parameter.numel() for parameter in model.parameters())


@pytest.mark.parametrize("methods", [(), (BUDGET,), (m.dropout(rate=0.1), m.clip(), m.l1_penalty(strength=1e-4))])
def test_the_line_equals_prepare(methods):
    run = structlearn.prepare(Net(), m.auto(), *methods, example=batch(0), steps=STEPS)
    train(run.model, run.optimizer())
    model, _ = trained(*methods)
    assert_same(model.state_dict(), run.export_model().state_dict())
    assert_same(model.eval()(batch()), run.export_model()(batch()))


def test_a_torch_optimizer_among_the_methods_is_returned_and_prunes():
    model = Net()
    adam = torch.optim.AdamW(model.parameters(), lr=1e-2)
    assert structlearn.optimizer(model, BUDGET, adam, steps=STEPS) is adam
    train(model, adam)
    run = structlearn.prepare(Net(), BUDGET, example=batch(0), steps=STEPS)
    train(run.model, run.optimizer(torch.optim.AdamW, lr=1e-2))
    assert_same(model.state_dict(), run.model.state_dict())
    with pytest.raises(ValueError, match="give a new one"):
        structlearn.optimizer(model, adam)


@pytest.mark.parametrize(
    "method",
    [
        *(m.scala(), m.alrao(), m.label_smoothing(), m.shade(), m.ema(), m.swa(steps=9), m.snip(share=0.5)),
        m.norm(strength=1e-3),
        *(m.auto(weight_decay="auto"), m.budget(flops=0.5, distill=True), m.budget(sizes=(0.5, 0.2)), m.l2_penalty()),
    ],
    ids=lambda method: method.name,
)
def test_a_method_that_needs_prepare_says_so(method):
    with pytest.raises(ValueError, match="prepare") as caught:
        structlearn.optimizer(Net(), method, steps=STEPS)
    assert "run." not in str(caught.value)


def test_the_arguments_of_a_torch_optimizer_get_a_clear_error():
    model = Net()
    with pytest.raises(TypeError, match="put a single tensor in a list"):
        structlearn.optimizer(model.head[0].weight)
    with pytest.raises(TypeError, match=r"takes no lr; .* with the model itself"):
        structlearn.optimizer(model, lr=0.1)
    with pytest.raises(TypeError, match=r"got a float\. auto chooses"):
        structlearn.optimizer(model, 0.1)
    with pytest.raises(ValueError, match="steps="):
        structlearn.optimizer(model, BUDGET)


@pytest.mark.device_ci(only=["moved-budget"])
@BOTH
@pytest.mark.parametrize(
    "habit", ["keywords", "holder", "evaluation first", "empty steps", "moved", "twice", "kept outputs"]
)
def test_a_habit_does_not_change_the_result(habit, methods):
    model = call = given = Net()
    if habit == "holder":
        given = nn.ModuleDict({"net": model})
    elif habit == "moved":
        model.to("cpu", torch.float64)
    elif habit == "twice":
        structlearn.optimizer(model, *methods, steps=STEPS)
    optimizer = structlearn.optimizer(given, *methods, steps=STEPS)
    if habit == "keywords":
        call = lambda x: model(x=x)  # noqa: E731
    elif habit == "evaluation first":
        with torch.inference_mode():
            model.eval()(batch()[:1])
        model.train()
    elif habit == "kept outputs":
        model.outputs = [model.head(batch())]
    elif habit == "empty steps":
        call = lambda x: optimizer.step() or model(x)  # noqa: E731
    elif habit == "moved":
        optimizer.load_state_dict(optimizer.state_dict())  # as accelerate does
        model.to(DEVICE, torch.float32)
    train(call, optimizer)
    assert_same(model.state_dict(), trained(*methods)[0].state_dict())


@BOTH
def test_a_model_may_be_moved_and_cast_in_mid_training(methods):
    model, optimizer = trained(*methods, stop=3)
    model.to("cpu", torch.float64)
    train(lambda x: model(x.cpu().double()).to(DEVICE), optimizer, start=3, stop=70)
    assert {state["lead"].dtype for state in optimizer.state.values()} == {torch.float64}


@pytest.mark.parametrize("is_compiled_first", [True, False])
def test_a_compiled_model_is_compiled_only_for_its_last_shape(is_compiled_first):
    graphs = []

    def backend(graph, inputs):
        graphs.append(graph)
        return graph.forward

    torch.compiler.reset()
    compile_whole = partial(torch.compile, backend=backend, fullgraph=True)
    model = Net()
    given = compile_whole(model) if is_compiled_first else model
    optimizer = structlearn.optimizer(given, BUDGET, steps=STEPS)
    compiled = given if is_compiled_first else compile_whole(model)
    train(compiled, optimizer)
    assert len(graphs) == 1
    eager = trained(BUDGET)[0]
    with torch.no_grad():
        assert_same(compiled.eval()(batch()), eager.eval()(batch()))


@BOTH
@pytest.mark.parametrize("form", ["in place", "function"])
def test_a_model_is_compiled_whole_without_a_wrapper(form, methods, monkeypatch):
    monkeypatch.setattr("structlearn.schedule_free.row_count.UNKNOWN_ROWS", 16.0)  # as the eager model counts
    torch.compiler.reset()
    model, optimizer = trained(*methods, stop=0)
    call = model
    if form == "in place":
        model.compile(backend="eager", fullgraph=True)
    else:
        call = torch.compile(lambda x: model(x=x), backend="eager", fullgraph=True)
    train(call, optimizer)
    eager = trained(*methods)[0]
    assert_same(model.state_dict(), eager.state_dict())
    model.eval()
    with torch.no_grad():
        assert_same(call(batch()), eager.eval()(batch()))


@BOTH
@pytest.mark.parametrize("way", ["whole", "forward", "list"])
@pytest.mark.parametrize("order", ["model first", "optimizer first", "before the line"])
@pytest.mark.usefixtures("last_batch_only")
def test_the_two_state_dicts_resume_exactly(methods, way, order):
    def begin(model):
        optimizer = structlearn.optimizer([model.body, model.head] if way == "list" else model, *methods, steps=STEPS)
        return lambda x: model.forward(x) if way == "forward" else model(x), optimizer

    model = Net()
    call, optimizer = begin(model)
    train(call, optimizer, stop=4)
    weights, state = through_file([model.state_dict(), optimizer.state_dict()])
    train(call, optimizer, start=4)
    other = Net(seed=1)
    if order == "before the line":
        structlearn.load_pruned(weights, other)
    call, optimizer = begin(other)
    if order == "model first":
        other.load_state_dict(weights)
    optimizer.load_state_dict(state)
    if order == "optimizer first":
        other.load_state_dict(weights)
    train(call, optimizer, start=4)
    assert_same(other.state_dict(), model.state_dict())
    assert (size(other) < 0.6 * size(Net())) == bool(methods)
    final = structlearn.load_pruned(model.state_dict(), Net())
    assert_same(other.eval()(batch()), final.eval()(batch()))


def test_a_state_dict_without_heads_and_blocks_loads_in_every_form(tmp_path):
    budget = m.budget(flops=0.2, until_step=6)
    model, optimizer = trained(budget, build=attention)
    assert not all(parameter.numel() for parameter in model.parameters())
    expected, weights = model.eval()(batch()), through_file(nn.ModuleDict({"module": model}).state_dict())
    save_file(model.state_dict(), tmp_path / "weights.safetensors")
    assert_same(structlearn.load_pruned(weights, attention)(batch()), expected)
    with pytest.raises(ValueError, match="example=inputs"):
        structlearn.load_pruned(dict(weights), attention)
    other = structlearn.load_pruned(tmp_path / "weights.safetensors", attention, example=batch())
    assert_same(other(batch()), expected)

    structlearn.save_pruned(model.train(), tmp_path / "folder")
    assert_same(structlearn.load_pruned(tmp_path / "folder", attention)(batch()), expected)

    resumed = structlearn.optimizer(other, budget, steps=STEPS)
    resumed.load_state_dict(through_file(optimizer.state_dict()))
    train(model.train(), optimizer, stop=2)
    train(other.train(), resumed, stop=2)
    assert_same(other.state_dict(), model.state_dict())


def test_pruned_weights_alone_are_evaluated_and_not_pruned_again():
    model, other = trained(BUDGET)[0], Net(seed=1)
    optimizer = structlearn.optimizer(other, BUDGET, steps=STEPS)
    other.load_state_dict(through_file(model.state_dict()))
    assert_same(other.eval()(batch()), model.eval()(batch()))
    train(other.train(), optimizer)
    assert size(other) == size(model)
    with pytest.raises(RuntimeError, match="pruned since these weights were saved"):
        other.load_state_dict(Net().state_dict())
    assert_same(structlearn.load_pruned(Net().state_dict(), other).eval()(batch()), Net().eval()(batch()))
    with pytest.raises(RuntimeError, match=r"call structlearn\.optimizer again"):
        optimizer.step()


@BOTH
@pytest.mark.parametrize("is_ours", [True, False])
def test_the_next_optimizer_begins_at_the_final_weights(methods, is_ours):
    model, optimizer = trained(*methods)
    final, first = copy.deepcopy(model.state_dict()), weakref.ref(optimizer)
    if is_ours:
        optimizer = structlearn.optimizer(model, *methods, steps=STEPS)
    else:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer.step()
    assert_same(dict([*model.named_parameters(), *model.named_buffers()]), dict(final))
    train(model, optimizer)
    assert all(value.shape == final[name].shape for name, value in model.state_dict().items())
    if is_ours and methods:
        gc.collect()
        assert first() is None


@pytest.mark.parametrize("second", ["head", "torch", "whole"])
def test_several_optimizers_save_what_they_evaluate_and_keep_their_training_weights(second):
    model = Net()
    optimizers = [structlearn.optimizer(model.body)]
    if second == "torch":
        optimizers.append(torch.optim.Adam(model.head.parameters()))
    else:
        optimizers.append(structlearn.optimizer(model.head if second == "head" else model))
    train(model, *optimizers)
    before, other = copy.deepcopy(list(model.parameters())), Net(seed=1)
    other.load_state_dict(model.state_dict())
    assert not other.body[0].weight.equal(before[0])
    torch.testing.assert_close(list(copy.deepcopy(model).parameters()), list(other.parameters()))
    torch.testing.assert_close(model.eval()(batch()), other.eval()(batch()))
    torch.testing.assert_close(list(model.train().parameters()), before)


@BOTH
@pytest.mark.usefixtures("last_batch_only")
def test_lazy_modules_train_and_resume(methods):
    def build():
        return nn.Sequential(nn.LazyLinear(32), nn.LazyBatchNorm1d(), nn.ReLU(), nn.LazyLinear(3)).to(DEVICE)

    (model, optimizer), other = trained(*methods, build=build), build()
    assert (model[0].out_features <= 16) == bool(methods)
    resumed = structlearn.optimizer(other, *methods, steps=STEPS)
    with pytest.raises(RuntimeError, match="lazy module '0' has no weights yet"):
        resumed.step()
    if methods:
        other(batch())  # otherwise the layers would take the pruned sizes for their first ones
    other.load_state_dict(model.state_dict())
    resumed.load_state_dict(through_file(optimizer.state_dict()))
    train(model, optimizer, stop=2)
    train(other, resumed, stop=2)
    assert_same(other.state_dict(), model.state_dict())


@BOTH
def test_copies_pickles_and_exports_are_plain_models(methods):
    model, optimizer = trained(*methods)
    expected = model.eval()(batch())
    with torch.serialization.safe_globals([type(module) for module in model.modules()]):
        copies = [copy.deepcopy(model), through_file(model)]
    program = torch.export.export(model, (batch(),))
    torch.testing.assert_close(program.module()(batch()), expected)
    train(model.train(), optimizer, stop=2)
    for other in copies:
        assert_same(other.train().eval()(batch()), expected)


@BOTH
def test_copies_in_training_mode_have_the_final_weights_and_leave_the_training_alone(methods):
    model, optimizer = trained(*methods, stop=4)
    before = copy.deepcopy(list(model.parameters()))
    with torch.serialization.safe_globals([type(module) for module in model.modules()]):
        for duplicate in (copy.deepcopy, through_file, copy.copy):
            other = duplicate(model)
            assert_same(list(model.parameters()), before)
            assert_same(other.state_dict(), model.state_dict())
    other, its_optimizer = copy.deepcopy((model, optimizer))
    assert set(its_optimizer.state) == set(other.parameters())
    train(model, optimizer, start=4)
    assert_same(model.state_dict(), trained(*methods)[0].state_dict())


def test_the_final_weights_are_saved_after_an_interrupted_forward_pass():
    def interrupt(*_):
        raise KeyboardInterrupt

    model, _ = trained(stop=4)
    final = model.state_dict()["head.0.weight"]
    for read in (lambda: model.state_dict()["head.0.weight"], lambda: model.eval().head[0].weight):
        with model.head.register_forward_hook(interrupt), pytest.raises(KeyboardInterrupt):
            model(batch())
        assert_same(read(), final)


def test_a_call_that_has_failed_is_not_repeated_for_the_statistics():
    model, _ = trained(stop=4)
    with pytest.raises(RuntimeError):
        model(batch()[:, :2])
    assert_same(model.state_dict(), trained(stop=4)[0].state_dict())


def test_fitting_the_statistics_adds_nothing_to_a_models_lists():
    model, _ = trained(stop=4)
    model.outputs = []
    model.register_forward_hook(lambda module, _, output: module.outputs.append(output))
    model.state_dict()
    assert not model.outputs


def test_a_models_own_train_may_take_other_arguments_or_be_its_loop():
    class Options(Net):
        def train(self, on=True, verbose=False):
            return super().train(on)

    class Agent(Net):
        def train(self, stop=4):
            train(self, optimizer, stop=stop)

    model, _ = trained(build=Options, stop=4)
    final = copy.deepcopy(model.state_dict())
    assert model.train(on=False, verbose=True).head[0].weight.equal(final["head.0.weight"])
    assert not model.train(verbose=True).head[0].weight.equal(final["head.0.weight"])
    agent = Agent()
    optimizer = structlearn.optimizer(agent)
    agent.train()
    assert_same(agent.state_dict(), final)


def test_a_frozen_backbone_does_not_keep_earlier_heads_alive():
    backbone = Net().requires_grad_(False)
    models = [weakref.ref(trained(build=lambda: nn.Sequential(backbone, nn.Linear(3, 3)), stop=2)[0]) for _ in range(2)]
    gc.collect()
    assert models[0]() is None


def test_the_checkpoint_of_the_replaced_optimizer_is_ignored_with_a_warning(caplog):
    earlier, model = Net(), Net()
    adam = torch.optim.AdamW(earlier.parameters())
    train(earlier, adam, stop=1)
    optimizer = structlearn.optimizer(model)
    optimizer.load_state_dict(adam.state_dict())
    train(model, optimizer)
    assert "another kind of optimizer" in caplog.text
    assert_same(model.state_dict(), trained()[0].state_dict())


def test_the_best_weights_are_evaluated_as_they_were_saved():
    model, optimizer = trained(stop=4)
    expected, best = model.eval()(batch()), copy.deepcopy(model.state_dict())
    train(model.train(), optimizer, start=4)
    model.load_state_dict(best)
    assert_same(model.eval()(batch()), expected)


def test_the_state_dict_of_a_model_that_was_cast_in_evaluation_keeps_the_final_weights():
    model, optimizer = trained(stop=4)
    weights = model.eval().double().state_dict()
    final = copy.deepcopy(weights)
    optimizer.state_dict()
    assert_same(weights, final)


SCHEDULERS = [
    partial(lr_scheduler.StepLR, step_size=2),
    partial(lr_scheduler.MultiStepLR, milestones=[3]),
    partial(lr_scheduler.ExponentialLR, gamma=0.5),
    partial(lr_scheduler.LambdaLR, lr_lambda=lambda step: 1 / (1 + step)),
    partial(lr_scheduler.MultiplicativeLR, lr_lambda=lambda _: 0.9),
    partial(lr_scheduler.LinearLR),
    partial(lr_scheduler.ConstantLR),
    partial(lr_scheduler.PolynomialLR, total_iters=STEPS),
    partial(lr_scheduler.CosineAnnealingLR, T_max=STEPS),
    partial(lr_scheduler.CosineAnnealingWarmRestarts, T_0=4),
    partial(lr_scheduler.CyclicLR, base_lr=1e-4, max_lr=1e-2),
    partial(lr_scheduler.OneCycleLR, max_lr=1e-2, total_steps=STEPS + 1),
    partial(lr_scheduler.ReduceLROnPlateau, patience=0),
]


@pytest.mark.parametrize("create", SCHEDULERS, ids=lambda create: create.func.__name__)
def test_a_scheduler_changes_nothing_and_is_mentioned_once(create, caplog):
    model = Net()
    optimizer = structlearn.optimizer(model)
    scheduler = create(optimizer)
    for step in range(STEPS):
        train(model, optimizer, start=step, stop=step + 1)
        scheduler.step(1.0 if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau) else None)
    assert caplog.text.count("needs no schedule") == 1
    assert_same(model.state_dict(), trained()[0].state_dict())


@BOTH
def test_scaling_accumulation_clipping_and_unfreezing_work_together(methods):
    model, kind = Net(), torch.device(DEVICE).type
    model.body.requires_grad_(False)
    optimizer, scaler = structlearn.optimizer(model, *methods, steps=STEPS), torch.amp.GradScaler(kind)
    for step in range(STEPS):
        model.body.requires_grad_(step > 2)
        for x in batch(step).chunk(2):
            with torch.autocast(kind, torch.bfloat16):
                loss = cross_entropy(model(x.bfloat16()), x[:, :3].argmax(1))
            scaler.scale(loss if step else loss * torch.inf).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        model.zero_grad()
    assert optimizer.lead(model.body[0].weight).any()
    assert model.eval()(batch()).isfinite().all()
    assert (size(model) < 0.6 * size(Net())) == bool(methods)


def test_only_the_call_that_has_failed_is_forgotten():
    model, good = nn.Linear(8, 3), batch()
    inputs = InputRecorder(model, samples=100)
    inputs.keep((good,), {})
    inputs.keep((good[:, :2],), {})
    inputs.drop_failed_call(model)
    assert_same([call.arguments for call in inputs.calls()], [[[good], {}]])
