"""Custom optimizers, groups, frozen parameters and float16 in a run, against plain loops and interrupted runs."""

import copy
import itertools
import math
import sys
from itertools import islice
from types import SimpleNamespace

import pytest
import torch
import yaml
from devices import DEVICE
from prodigyopt import Prodigy
from torch import nn, optim
from torch.nn import functional

import structlearn
from structlearn import methods
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.exchange import weights_and_buffers
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.ema import MovingAverage
from structlearn.methods.optimizer_method import OptimizerMethod
from structlearn.methods.options import Positive, section
from tests.support.with_sgd import resolve_with_sgd

STEPS = 4
MLP = {"name": "mlp", "widths": [12, 8], "norm": "batch"}
NADAM = {"name": "torch.optim:NAdam", "lr": 0.002}
MUON = {"name": "adamw", "groups": [{"match": "features", "ndim": 2, "name": "torch.optim:Muon", "lr": 0.02}]}
FLOAT16 = {"precision": "float16"}
PRUNING = {"name": "norm", "threshold": 1.35, "strength": 0.0, "patience": 5}


class Twice(optim.Adam):
    """Runs its step hooks twice, as every subclass does that calls the step of a class in use."""

    def step(self, closure=None):
        return super().step(closure)


class Forgetful(optim.SGD):
    """Counts its steps in its class."""

    steps = 0

    def step(self, closure=None):
        Forgetful.steps += 1
        for group in self.param_groups:
            for each in group["params"]:
                each.detach().sub_(each.grad, alpha=0.1 / self.steps)


class Unstorable(optim.SGD):
    def step(self, closure=None):
        count = next(self.state.setdefault("counter", itertools.count()))
        for each in self.param_groups[0]["params"]:
            each.detach().add_(count)


@section
class AveragedAdamax(OptimizerMethod):
    lr: Positive = 0.1

    averages_weights = True
    can_reset = False
    decay = "weights"

    def optimizer(self, parameters):
        return optim.Adamax(parameters, lr=self.lr, weight_decay=0.01)

    def act(self, model, setting):
        return MovingAverage(model, 0.5)


class Listed(optim.SGD):
    """Keeps its state in a list, with an axis that its parameter does not have."""

    def step(self, closure=None):
        for group in self.param_groups:
            for each in group["params"]:
                (last,) = self.state[each].setdefault("last", [torch.zeros_like(each)[None]])
                each.detach().sub_(last.add_(each.grad)[0], alpha=0.01)


def plain_model(input_shape, outputs):
    return nn.Sequential(nn.Flatten(), nn.Linear(math.prod(input_shape), 8), nn.ReLU(), nn.Linear(8, outputs))


def lenient_model(input_shape, outputs, **_):
    return plain_model(input_shape, outputs)


def freezing_model(input_shape, outputs, freeze):
    model = plain_model(input_shape, outputs)
    model.given = freeze
    return model


@pytest.fixture(autouse=True)
def _own_module(monkeypatch):
    monkeypatch.setitem(sys.modules, "mine", sys.modules[__name__])
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def start(folder, notify=print, **sections):
    """Return the engine of a run, resumed if it has a checkpoint."""
    data = {"name": "digits", "train_size": 16 * STEPS, "batch_size": 16}
    config = resolve_with_sgd({"epochs": 3, "data": data, "model": MLP, "run_dir": str(folder), **sections})
    check_config(config, None, 1)
    freeze_config(config)
    engine = Engine(build_components(config, SingleProcess(), SimpleNamespace(requested=False), notify))
    if (loaded := engine.components.checkpoints.load(lambda _: "")) is not None:
        restore_checkpoint(engine, loaded)
    return engine


def finish(engine):
    assert engine.run(SilentDisplay()) == "done"
    return engine


def stop_after(engine, steps):
    def request(step):
        engine.components.stop.requested = step >= steps

    engine.components.callbacks.after_step = request
    assert engine.run(SilentDisplay()) == "stopped"


def assert_same(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=0)


def batches(engine, steps):
    return [(x.clone(), y.clone()) for x, y in islice(engine.components.loader.training_batches(0), steps)]


def split(model, condition):
    named = list(model.named_parameters())
    return [[each for name, each in named if condition(name, each) == wanted] for wanted in (True, False)]


def muon_and_adamw(model):
    matrices, others = split(model, lambda name, each: name.startswith("features") and each.dim() == 2)
    return [optim.Muon(matrices, lr=0.02), optim.AdamW(others, weight_decay=0.0, fused=True)]


def head_apart(model):
    head, others = split(model, lambda name, _: name.startswith("head"))
    return [optim.SGD([{"params": others}, {"params": head, "lr": 0.1, "momentum": 0.5}], 0.02, 0.9, fused=True)]


def vectors_undecayed(model):
    vectors, others = split(model, lambda _, each: each.dim() == 1)
    return [optim.RAdam([{"params": others}, {"params": vectors, "weight_decay": 0}], betas=(0.5, 0.9), weight_decay=1)]


def by_layer(model):
    layers = [model.features[1:3], model.features[4:6], model.head]
    return [optim.NAdam([{"params": each.parameters(), "lr": 0.002 / 2 ** (2 - n)} for n, each in enumerate(layers)])]


HEAD_APART = {"groups": [{"match": "head.*", "lr": 0.1, "momentum": 0.5}, {"match": "head.bias", "lr": 9}]}
PRODIGY = {"lr": 0.5, "betas": (0.8, 0.9), "eps": 1e-6, "weight_decay": 0.1, "d0": 1e-4, "d_coef": 2.0}
PRODIGY |= {"use_bias_correction": True, "safeguard_warmup": True}
REFERENCES = [
    (NADAM, lambda model: [optim.NAdam(model.parameters(), lr=0.002)]),
    ({"name": "torch.optim:AdamW"}, lambda model: [optim.AdamW(model.parameters())]),
    ({"name": "torch.optim:Adafactor"}, lambda model: [optim.Adafactor(model.parameters())]),
    ({"name": "torch.optim:RAdam", "betas": [0.5, 0.9], "weight_decay": 1, "decay": "weights"}, vectors_undecayed),
    ({"name": "torch.optim:NAdam", "layer_decay": 0.5}, by_layer),
    (HEAD_APART, head_apart),
    ({"name": "prodigy"}, lambda model: [Prodigy(model.parameters())]),
    ({"name": "prodigy", **PRODIGY}, lambda model: [Prodigy(model.parameters(), **PRODIGY)]),
    (MUON, muon_and_adamw),
]


@pytest.mark.device_ci
@pytest.mark.parametrize(("section", "build"), REFERENCES)
def test_an_interrupted_run_equals_a_plain_loop_with_clipping_and_a_schedule(tmp_path, section, build):
    sections = {"optimizer": {**section, "clip_norm": 1.0}, "schedule": {"name": "exponential", "factor": 0.5}}
    engine = start(tmp_path, **sections)
    model = copy.deepcopy(engine.components.model)
    optimizers = build(model)
    for step, (inputs, targets) in enumerate(batches(engine, 3 * STEPS), 1):
        functional.cross_entropy(model(inputs), targets).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        for each in optimizers:
            each.step()
            each.zero_grad()
            for group in each.param_groups if step % STEPS == 0 else ():
                group["lr"] /= 2
    stop_after(engine, STEPS + 1)
    assert_same(finish(start(tmp_path, **sections)).components.model.state_dict(), model.state_dict())


def test_methods_act_once_a_step_with_an_optimizer_that_runs_its_hooks_twice(tmp_path):
    optim.Adam([torch.zeros(1)])
    engine = finish(start(tmp_path, optimizer={"name": "mine:Twice"}, ema={}, epochs=1))
    assert engine.components.training.average.steps == STEPS


@pytest.mark.parametrize(("model", "matrices"), [("llama", 7), ("gpt", 4)])
def test_the_advice_for_muon_and_diloco_trains_with_only_the_blocks_under_muon(tmp_path, model, matrices):
    pasted = {}
    for key, name in (("optimizer", "muon"), ("exchange", "diloco")):
        with pytest.raises(ConfigError) as caught:
            resolve_with_sgd({key: {"name": name}})
        pasted |= yaml.safe_load(str(caught.value).partition(" Write ")[2])
    (tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog " * 4)
    data = {"name": "text", "root": str(tmp_path / "text.txt"), "length": 8, "batch_size": 8}
    sections = {"epochs": 1, "data": data, "model": {"name": model, "embedding": 8, "layers": 1}}
    trained = finish(start(tmp_path / "run", **sections, **pasted)).components
    state = trained.optimizer.state
    under_muon = [name for name, each in trained.model.named_parameters() if "momentum_buffer" in state[each]]
    assert len(under_muon) == matrices
    assert all(".branch." in name for name in under_muon)


@pytest.mark.parametrize("optimizer", [NADAM, MUON])
@pytest.mark.parametrize(
    "method", [{"pruning": PRUNING}, {"sparsity": {"name": "ticket", "share": 0.9, "rounds": 1}, "epochs": 2}]
)
def test_state_is_cut_with_the_model_and_resumed(tmp_path, optimizer, method):
    whole = finish(start(tmp_path / "whole", optimizer=optimizer, **method)).components
    assert whole.training.plan
    for parameter in whole.model.parameters():
        shapes = {each.shape for each in whole.optimizer.state[parameter].values() if each.dim()}
        assert shapes == {parameter.shape}
    stop_after(start(tmp_path / "parts", optimizer=optimizer, **method), 2 * STEPS + 1)
    resumed = finish(start(tmp_path / "parts", optimizer=optimizer, **method)).components
    assert_same(resumed.model.state_dict(), whole.model.state_dict())
    assert_same(resumed.optimizer.state_dict()["state"], whole.optimizer.state_dict()["state"])


def groups(*entries, **section):
    return {"optimizer": {**section, "groups": list(entries)}}


def named(name, **sections):
    return {"optimizer": {"name": name}, **sections}


REFUSALS = [
    (named("mine:AveragedAdamax", ema={}), "^ema: each of optimizer.name: AveragedAdamax, ema exports an average"),
    (named("mine:AveragedAdamax", exchange={"name": "persyn", "tau": 2, "momentum": "reset"}), "^exchange.momentum"),
    (groups({"match": "head", "name": "sgd"}, name="mine:AveragedAdamax"), "needs one optimizer"),
    (groups({"match": "head", "momentum": 0.5}, name="mine:AveragedAdamax"), "groups.0.momentum: .* no such option"),
    (groups(name="mine:AveragedAdamax", rate=1), "optimizer: AveragedAdamax has no option rate"),
    (named("torch.optim:LBFGS"), "LBFGS needs a closure"),
    (named("torch.optim:Nadam"), "optimizer.name: torch.optim:Nadam cannot be loaded"),
    (named("nowhere:Optimizer"), "optimizer.name: no module 'nowhere'"),
    (named("builtins:list"), "returned list"),
    (named("torch.optim:SparseAdam"), "fails in a trial step .*dense gradients"),
    (named("mine:Forgetful"), "cannot be resumed from a checkpoint .*other steps"),
    (named("mine:Unstorable"), "cannot be resumed from a checkpoint .*counter"),
    (
        {"optimizer": {"name": "prodigyopt:Prodigy", "slice_p": 2}, "pruning": PRUNING},
        "cannot follow the removal of units .*keeps",
    ),
    (named("mine:Listed", sparsity={"name": "random"}), "cannot follow the removal .*remove_units: false"),
    (named("torch.optim:NAdam", exchange={"name": "persyn", "tau": 2, "momentum": "reset"}), "momentum: keep"),
    (named("torch.optim:Rprop", exchange={"name": "gossip", "rho": 0.5, "momentum": "mix"}), "momentum: keep"),
    (named("torch.optim:AdamW", pruning={"name": "shrinknets"}), "set optimizer.weight_decay: 0"),
    (named("torch.optim:SGD", penalties=[{"name": "l1", "proximal": True}]), "use sgd"),
    (
        named(
            "torch.optim:Adamax",
            sparsity={"name": "ticket"},
            exchange={"name": "gossip", "rho": 0.5, "momentum": "mix"},
        ),
        "which ticket discards",
    ),
    (named("schedulefree:AdamWScheduleFree", swa={}), "leave swa out"),
    (named("alrao", compute=FLOAT16), "take bfloat16"),
    (named("alrao", model={**MLP, "freeze": ["head"]}), "includes the output layer"),
    ({"optimizer": {**NADAM, "momentun": 0.9}}, "refused .*momentun"),
    (groups({"match": "haed.*", "lr": 0.1}), r"groups.0.match: 'haed.\*' matches no .*similar names are head"),
    (groups({"match": "head", "ndim": 4}), "groups.0.ndim: got 4, .* have 1 or 2"),
    (groups({"match": "head", "betas": [0.5, 0.5]}), "groups.0: unknown key betas; allowed: .*momentum"),
    (groups({"match": "head", "momentum": 2}), "groups.0: sgd: momentum: got 2"),
    (groups({"match": "head", "momentum": 0.5}, **NADAM), "groups.0.momentum: .* no such option"),
    (groups({"match": "head", "name": "lion"}), "name: got 'lion'; allowed: .*adamw"),
    (groups({"match": "head"}, name="alrao"), "has no groups"),
    (
        groups({"match": "head", "lr": 0.1}) | {"pruning": {"name": "scalp", "proximal": True}},
        "set pruning.proximal: false",
    ),
    ({"model": {**MLP, "freeze": ["backbone"]}}, "model.freeze: 'backbone' matches no .*has features, head"),
    ({"model": {**MLP, "freeze": "*"}}, "leaves no parameter to train"),
    ({"model": {"name": "mine:plain_model", "freeze": True}}, "give a list of name patterns"),
    ({"compute": {"cudnn_benchmark": True, "deterministic": True}}, "set one of them false"),
    ({"compute": FLOAT16, "record": {"noise_every": 5}}, "take bfloat16"),
]


@pytest.mark.parametrize(("sections", "message"), REFUSALS)
def test_what_cannot_work_is_one_error_before_the_first_step(tmp_path, sections, message):
    with pytest.raises(ConfigError, match=message) as caught:
        start(tmp_path, **sections)
    assert len(caught.value.problems) == 1


@pytest.mark.parametrize(("name", "lr"), [("auto", 1.0), ("schedule_free", 0.0025)])
def test_schedule_free_optimizers_take_groups_and_layer_decay(tmp_path, name, lr):
    sections = groups({"match": "head", "weight_decay": 0.5}, name=name, weight_decay=0.1, decay="weights")
    sections["optimizer"]["layer_decay"] = 0.5
    components = finish(start(tmp_path, epochs=1, **sections)).components
    found = {each: (g["lr"], g["weight_decay"]) for g in components.optimizer.param_groups for each in g["params"]}
    head, first = components.model.head, components.model.features[1]
    assert [found[each] for each in (head.weight, head.bias, first.weight)] == [(lr, 0.5), (lr, 0), (lr / 4, 0.1)]


def test_prodigy_trains_the_levels_of_a_ticket(tmp_path):
    engine = finish(start(tmp_path, epochs=5, **named("prodigy", sparsity={"name": "ticket", "rounds": 1})))
    losses = engine.state.record["epochs"].columns["train_loss"]
    assert len(losses) == 10
    assert losses[-1] < losses[0] / 2


@pytest.mark.device_ci
def test_prodigy_leaves_standard_output_to_the_summary(tmp_path, capsys):
    start(tmp_path, notify=lambda _: None, optimizer={"name": "prodigy", "weight_decay": 0.1})
    assert not capsys.readouterr().out


def test_patterns_name_the_parameters_as_they_were_before_methods_wrapped_the_layers(tmp_path):
    sections = groups({"match": "features.1.weight", "lr": 0.5}, name="adam", layer_decay=0.5)
    model, pruning = {"name": "mlp", "widths": [12, 8]}, {"name": "scala", "batch_norm": True}
    components = start(tmp_path, model=model, pruning=pruning, **sections).components
    rates = {each: group["lr"] for group in components.optimizer.param_groups for each in group["params"]}
    linear, norm = components.model.features[1]
    assert (rates[linear.weight], rates[linear.bias], rates[norm.weight], components.lr) == (
        0.125,
        0.0025,
        0.0025,
        0.01,
    )


@pytest.mark.parametrize("more", [{}, {"ema": {}}, {"swa": {"start": 0.3}}, {"optimizer": {"name": "alrao"}}])
def test_frozen_weights_and_statistics_keep_their_bits_through_a_resume(tmp_path, more):
    sections, lines = {"model": {**MLP, "freeze": ["features.[12]"]}, **more}, []
    engine = start(tmp_path, lines.append, **sections)
    before = copy.deepcopy(getattr(engine.components.model, "model", engine.components.model).features)
    assert any("804 of " in each and "1 normalization layer" in each for each in lines), lines
    stop_after(engine, STEPS + 1)
    components = finish(start(tmp_path, **sections)).components
    trained = getattr(components.model, "model", components.model).features
    for features in (trained, load_finished_run(tmp_path).model.features):
        assert_same(features[1:3].state_dict(), before[1:3].state_dict())
        assert not torch.equal(features[5].running_mean, before[5].running_mean)
    frozen = {each.data_ptr() for each in trained[1:3].parameters()}
    held = [each for group in components.optimizer.param_groups for each in group["params"]]
    assert frozen.isdisjoint(each.data_ptr() for each in (*held, *weights_and_buffers(components.model)))


@pytest.mark.parametrize("function", ["plain_model", "lenient_model", "freezing_model"])
def test_a_custom_model_is_frozen_unless_its_function_has_a_parameter_for_that(tmp_path, function):
    model = start(tmp_path, model={"name": f"mine:{function}", "freeze": ["1.*"]}).components.model
    assert model[1].weight.requires_grad == (function == "freezing_model") == (getattr(model, "given", 0) == ["1.*"])


def test_a_function_that_reads_freeze_from_its_kwargs_keeps_what_it_has_frozen(tmp_path, monkeypatch):
    (tmp_path / "own_freezing.py").write_text(
        "from torch import nn\n"
        "def build(**options):\n"
        "    body = nn.Linear(64, 10).requires_grad_(options['freeze'] != 'body')\n"
        "    return nn.Sequential(nn.Flatten(), body, nn.Linear(10, 10))\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    model = start(tmp_path / "run", model={"name": "own_freezing:build", "freeze": "body"}).components.model
    assert [each.weight.requires_grad for each in model[1:]] == [False, True]
    with pytest.raises(ConfigError, match=r"model\.freeze"):  # it matches nothing, and nothing is frozen
        start(tmp_path / "other", model={"name": "own_freezing:build", "freeze": "none"})


def overflowing(engine):
    """Begin with a scale at which the first steps overflow, and that grows soon."""
    state = engine.state.scaler.state_dict()
    state["torch"] |= {"scale": 2.0**21, "growth_interval": 3}
    engine.state.scaler.load_state_dict(state)
    return engine


@pytest.mark.device_ci
def test_float16_equals_a_plain_loop_with_a_scaler_and_averages_only_the_steps_taken(tmp_path):
    sections = {"compute": FLOAT16, "ema": {}, "optimizer": {"name": "adam", "clip_norm": 0.5}}
    engine = overflowing(start(tmp_path, **sections))
    model, taken = copy.deepcopy(engine.components.model), 0
    optimizer = optim.Adam(model.parameters(), fused=True)
    scaler = torch.amp.GradScaler(DEVICE.type, init_scale=2.0**21, growth_interval=3)
    for inputs, targets in batches(engine, 3 * STEPS):
        with engine.components.task.autocast():
            outputs = model(inputs)
        assert outputs.dtype == torch.float16
        scaler.scale(functional.cross_entropy(outputs.float(), targets)).backward()
        scaler.unscale_(optimizer)
        taken += bool(nn.utils.clip_grad_norm_(model.parameters(), 0.5).isfinite())
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    stop_after(engine, STEPS + 1)
    engine = finish(start(tmp_path, **sections))
    assert_same(engine.components.model.state_dict(), model.state_dict())
    assert engine.state.scaler.state_dict()["torch"] == scaler.state_dict()
    assert 0 < engine.components.training.average.steps == taken < 3 * STEPS
    assert engine.state.progress.ended_by == "epochs"


def test_skipped_steps_do_not_move_the_start_of_swa(tmp_path):
    sections = {"compute": FLOAT16, "swa": {"start": 0.25}}
    whole = finish(overflowing(start(tmp_path / "whole", **sections)))
    stop_after(overflowing(start(tmp_path / "parts", **sections)), 1)
    assert_same(finish(start(tmp_path / "parts", **sections)).state.selected_weights, whole.state.selected_weights)


@pytest.mark.parametrize(("bad", "ended_by"), [({2}, "epochs"), ({2, 3}, "diverged")])
def test_only_repeated_overflows_of_the_forward_pass_are_a_divergence(tmp_path, bad, ended_by):
    engine = start(tmp_path, compute=FLOAT16, model={"name": "mine:plain_model"}, epochs=1)
    engine.components.model.register_forward_hook(
        lambda _, __, outputs: outputs * math.inf if engine.state.local_steps + 1 in bad else outputs
    )
    assert finish(engine).state.progress.ended_by == ended_by


def test_a_method_from_outside_the_package_builds_the_same_optimizer_in_both_entries(tmp_path):
    training = finish(start(tmp_path, optimizer={"name": "mine:AveragedAdamax", "lr": 0.01})).components.training
    model = load_finished_run(tmp_path).model
    run = structlearn.prepare(model, AveragedAdamax(lr=0.01))
    for optimizer in (training.active_optimizer, run.optimizer()):
        assert type(optimizer) is optim.Adamax
        assert [(group["lr"], group["weight_decay"]) for group in optimizer.param_groups] == [(0.01, 0.01), (0.01, 0)]
    assert [hook.steps for hook in training.acting] == [3 * STEPS]
    with pytest.raises(ValueError, match="each of AveragedAdamax, ema exports an average"):
        structlearn.prepare(model, AveragedAdamax(), methods.ema())
