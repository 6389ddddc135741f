"""Whole runs with regularisers, in this process: against a loop by hand, resumed, cut, exported, refused."""

from functools import partial

import pytest
import torch
from devices import DEVICE

from structlearn.hpc import data
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.data import InMemoryLoader
from structlearn.hpc.engine import Engine
from structlearn.hpc.methods import build_model, build_optimizer
from structlearn.hpc.rank import run_rank as run
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.hpc.trained import export_model
from structlearn.regularizers import Shade
from structlearn.training import prepare

DIGITS = {
    "epochs": 2,
    "model": {"name": "mlp", "widths": [24, 16]},
    "data": {"name": "digits"},
    "record": {"every_steps": 1},
}
FEW = {"name": "digits", "train_size": 320}
WARM_UP = """
from structlearn.methods.method import Method
from structlearn.methods.options import section
from structlearn.interfaces.step_hook import StepHook


class Growing(StepHook):
    def __init__(self, model):
        self.model, self.steps = model, 0

    def before_step(self):
        self.steps += 1
        for each in self.model.parameters():
            each.grad.mul_(min(1.0, self.steps / 50))

    def state_dict(self):
        return {"steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state["steps"]


@section
class WarmUp(Method):
    def act(self, model, setting):
        return Growing(model)
"""
ALL = [
    {"name": "shade"},
    {"name": "reve", "refresh": 7},
    {"name": "dropout", "rate": 0.1},
    {"name": "dropconnect", "rate": 0.1},
    {"name": "targeted_dropout"},
    {"name": "input_noise"},
    {"name": "weight_noise"},
    {"name": "label_noise"},
    {"name": "label_smoothing"},
    {"name": "variational", "samples": 2},
]
CUT = {"name": "norm", "threshold": 0.7, "strength": 0.08}
NORMED = {"name": "mlp", "widths": [24, 16], "norm": "batch"}
RUNS = {each["name"]: {"regularizers": [each]} for each in ALL} | {
    "REVE on Y, one mode": {"regularizers": [{"name": "reve", "on": "y", "modes": 1, "samples": 3}]},
    "REVE of a cut network": {"regularizers": [{"name": "reve", "refresh": 7}], "pruning": CUT},
    "SHADE with logits of a cut network": {
        "regularizers": [{"name": "shade", "logits": True}],
        "pruning": {"name": "scalp", "threshold": 0.02, "strength": 0.08},
        "optimizer": {"name": "sgd", "lr": 1.0, "momentum": 0.5},
    },
    "SHADE by layer, cut": {"regularizers": [{"name": "shade", "factors": {"features.3": 2}}], "pruning": CUT},
    "SHADE by layer, with logits, sorted and cut": {
        "regularizers": [{"name": "shade", "logits": True, "factors": {"features.1.0": 0.5, "head": 2}}],
        "pruning": {"name": "scalp", "threshold": 0.02, "strength": 0.08},
        "optimizer": {"name": "sgd", "lr": 1.0, "momentum": 0.5},
    },
    "a polynomial prior, cut": {
        "regularizers": [{"name": "variational", "samples": 2, "prior": {"polynomial": [0, 0, 0.88, 0, 2]}}],
        "pruning": CUT,
    },
    "a tabulated prior": {
        "regularizers": [
            {"name": "variational", "samples": 2, "prior": {"points": [-3, -1, 0, 2], "log_density": [-3, -2, 0, -3]}}
        ]
    },
    "all of them": {"regularizers": ALL},
    "all, cut": {"regularizers": ALL, "pruning": {**CUT, "threshold": 1.0}},
    "all, sorted and cut": {
        "regularizers": ALL,
        "pruning": {"name": "scalp", "threshold": 0.02, "strength": 0.08},
        "optimizer": {"name": "sgd", "lr": 1.0, "momentum": 0.5},
    },
    "all, with Alrao and cut": {
        "regularizers": ALL,
        "pruning": CUT,
        "optimizer": {"name": "alrao", "momentum": 0.5, "lr_max": 0.1},
    },
    "all, Adam, switches": {
        "regularizers": ALL,
        "optimizer": {"name": "adam"},
        "pruning": {"name": "shrinknets", "strength": 0.08, "gamma": 0.6},
    },
    "convolutions": {"regularizers": ALL, "model": {"name": "resnet18", "width": 0.0625}, "epochs": 1},
    "bfloat16": {"regularizers": ALL[:-1], "compute": {"precision": "bfloat16"}},
    "norm_noise, cut": {"regularizers": [{"name": "norm_noise"}], "model": NORMED, "pruning": CUT},
    "norm_noise with all, and swa": {"regularizers": [*ALL, {"name": "norm_noise"}], "model": NORMED, "swa": {}},
    "a method of one's own, with state": {"regularizers": [{"name": "own_warm_up:WarmUp"}]},
}
RUNS = {name: {"data": FEW, **each} for name, each in RUNS.items()}


@pytest.fixture(autouse=True)
def _torch_as_before():
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


@pytest.fixture(autouse=True)
def _method_of_ones_own(tmp_path, monkeypatch):
    (tmp_path / "own_warm_up.py").write_text(WARM_UP)
    monkeypatch.syspath_prepend(tmp_path)


def engine_of(run_dir, stop=None, **sections):
    config = validate_config({**DIGITS, **sections, "run_dir": str(run_dir)})
    freeze_config(config)
    engine = Engine(build_components(config, SingleProcess(), stop or StopRequest(), lambda _: None))
    loaded = engine.components.checkpoints.load()
    if loaded is not None:
        restore_checkpoint(engine, loaded)
    return engine


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """A run of RUNS that has gone on to its end, and its folder; each is trained once."""
    known = {}

    def find(name):
        if name not in known:
            run_dir = tmp_path_factory.mktemp("whole") / "run"
            engine = engine_of(run_dir, **RUNS[name])
            assert engine.run(SilentDisplay()) == "done"
            known[name] = engine, run_dir
        return known[name]

    return find


def test_a_run_does_bit_for_bit_what_a_loop_by_hand_does_and_records_the_tasks_loss(tmp_path):
    sections = {"regularizers": [{"name": "shade", "strength": 0.01}]}
    engine = engine_of(tmp_path / "run", **sections)
    assert engine.run(SilentDisplay()) == "done"
    config = validate_config({**DIGITS, **sections})
    torch.set_num_threads(config.compute.threads or torch.get_num_threads())
    dataset = data.load_dataset(config.data, config.seed)
    model = build_model.build_model(config.model, dataset, config.seed).to(DEVICE)
    shade = Shade(model, torch.zeros(2, *dataset.input_shape, device=DEVICE), strength=0.01)
    stepper = build_optimizer.build_optimizer(config.optimizer, model)
    objective = SupervisedTask(dataset.task, DEVICE, torch.float32)
    feed = InMemoryLoader(dataset, config.data, DEVICE, seed=config.seed, rank=0, world_size=1)
    seen, added = [], []
    for epoch in range(config.epochs):
        for inputs, targets in feed.epoch_batches(epoch):
            stepper.zero_grad()
            loss = objective.loss(model(inputs), targets)
            term = shade.loss()
            (loss + term).backward()
            stepper.step()
            seen.append(loss.item())
            added.append(term.item())
    assert engine.state.record["steps"].columns["loss"] == seen
    assert min(added) > 0
    state = engine.components.model.state_dict()
    assert all(torch.equal(value, state[name]) for name, value in model.state_dict().items())


@pytest.mark.parametrize("name", RUNS)
def test_a_stopped_and_resumed_run_ends_bit_identical(name, whole, tmp_path):
    class Soon:
        requested = False

    unbroken, _ = whole(name)
    steps, state = 0, "stopped"
    while state == "stopped":
        stop = Soon()
        engine = engine_of(tmp_path / "broken", stop, **RUNS[name])
        assert engine.state.progress.step == steps
        before = engine.components.callbacks.after_step

        def after_step(step, before=before, stop=stop, steps=steps):
            before(step)
            stop.requested = step >= steps + 7

        engine.components.callbacks.after_step = after_step
        state, steps = engine.run(SilentDisplay()), engine.state.progress.step
    one, other = unbroken.components.model.state_dict(), engine.components.model.state_dict()
    assert one.keys() == other.keys()
    assert all(torch.equal(value, other[key]) for key, value in one.items())
    assert unbroken.state.record["steps"].columns == engine.state.record["steps"].columns
    if "pruning" in RUNS[name]:
        widths = engine.components.training.pruner.structure.widths.values()
        assert sum(widths) < engine.reporter.pruning._all_units


@pytest.mark.parametrize(
    "name",
    ["all of them", "all, with Alrao and cut", "convolutions", "SHADE with logits of a cut network", "norm_noise, cut"],
)
def test_what_is_exported_is_the_network_alone(name, whole):
    _, run_dir = whole(name)
    answer = export_model.load_exportable(run_dir)
    assert {type(each).__module__.partition(".")[0] for each in answer.model.modules()} <= {"torch", "structlearn"}
    assert not any("shade" in key or "reve" in key or "deviation" in key for key in answer.model.state_dict())
    assert not any(each._forward_pre_hooks or each._forward_hooks for each in answer.model.modules())
    assert answer.model(answer.example).shape == (2, 10)


def test_what_is_exported_of_a_run_with_shade_is_what_was_evaluated(whole):
    engine, run_dir = whole("shade")
    answer = export_model.load_exportable(run_dir)
    inputs = next(engine.components.loader.evaluation_batches("test"))[0]
    torch.testing.assert_close(answer.model(inputs.cpu()), engine.components.model.eval()(inputs))


def test_shade_of_strength_zero_changes_nothing(tmp_path):
    plain = engine_of(tmp_path / "plain")
    other = engine_of(tmp_path / "other", regularizers=[{"name": "shade", "strength": 0.0}])
    assert plain.run(SilentDisplay()) == other.run(SilentDisplay()) == "done"
    assert plain.state.record["steps"].columns["loss"] == other.state.record["steps"].columns["loss"]


def table(numbers):
    return "a,b,y\n" + "".join(f"{x / 7},{x % 5},{x / 3}\n" for x in numbers)


@pytest.fixture
def regression(tmp_path):
    (tmp_path / "train.csv").write_text(table(range(80)))
    (tmp_path / "test.csv").write_text(table(range(80, 100)))
    return {
        "data": {"name": "tabular", "root": str(tmp_path), "task": "regression", "target": "y", "batch_size": 8},
        "model": {"name": "mlp", "widths": [8]},
    }


@pytest.mark.parametrize(
    "regularizer",
    [{"name": "shade"}, {"name": "label_noise"}, {"name": "label_noise", "deviation": 0.5}, {"name": "variational"}],
    ids=str,
)
def test_a_regression_takes_what_suits_it(regularizer, regression, tmp_path):
    engine = engine_of(tmp_path / "run", **regression, regularizers=[regularizer])
    assert engine.run(SilentDisplay()) == "done"
    losses = engine.state.record["epochs"].columns["train_loss"]
    assert losses[-1] < losses[0]


@pytest.mark.parametrize(
    ("regularizer", "message"),
    [
        ({"name": "reve"}, "regularizers.0.name: reve does not suit this model: it is for classes"),
        ({"name": "label_noise", "rate": 0.1}, "takes deviation and no rate"),
        ({"name": "label_smoothing"}, "regularizers.0.name: label_smoothing does not suit this model: it is for cl"),
    ],
    ids=str,
)
def test_a_regression_refuses_what_does_not(regularizer, message, regression, tmp_path):
    with pytest.raises(ConfigError, match=message):
        engine_of(tmp_path / "run", **regression, regularizers=[regularizer])


@pytest.mark.parametrize(
    ("regularizer", "message"),
    [
        ({"name": "label_noise", "deviation": 0.1}, "takes rate and no deviation"),
        ({"name": "dropout", "layers": ["nobody"]}, "no such layer"),
        ({"name": "dropconnect", "layers": ["features.2"]}, "is a ReLU"),
        ({"name": "variational", "layers": ["features.2"]}, "is a ReLU"),
    ],
    ids=str,
)
def test_what_does_not_suit_a_network_is_refused_in_one_sentence(regularizer, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        engine_of(tmp_path / "run", regularizers=[regularizer])


@pytest.mark.slow
@pytest.mark.filterwarnings("default")  # torch's compiler warns of its own doings
@pytest.mark.timeout(600)
def test_a_compiled_network_is_regularised_as_the_plain_one(tmp_path, monkeypatch):
    """What matters is that both passes are traced; test_run.py and SHADE's tests also generate code."""
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend="aot_eager"))
    sections = {"regularizers": ALL[:2], "epochs": 1, "data": FEW}
    plain = engine_of(tmp_path / "plain", **sections)
    compiled = engine_of(tmp_path / "compiled", **sections, compute={"compile": True})
    assert plain.run(SilentDisplay()) == compiled.run(SilentDisplay()) == "done"
    one, other = (each.state.record["steps"].columns["loss"] for each in (plain, compiled))
    assert one == pytest.approx(other, rel=1e-3)


def test_a_run_with_all_of_them_learns(tmp_path, capsys):
    weak = {**ALL[-1], "strength": 1e-4}  # the default is a prior, and strong where samples are few
    regularizers = [*ALL[:-1], weak]
    config = validate_config(
        {
            **DIGITS,
            "run_dir": str(tmp_path / "run"),
            "model": {"name": "mlp"},
            "epochs": 8,
            "regularizers": regularizers,
        }
    )
    assert run(config, StopRequest(), progress="plain", as_json=False) == 0
    capsys.readouterr()
    engine = engine_of(tmp_path / "run", model={"name": "mlp"}, epochs=8, regularizers=regularizers)
    assert engine.state.record["epochs"].columns["test_accuracy"][-1] > 0.9


def test_with_alrao_layers_have_the_names_that_they_have_without(tmp_path):
    alrao = {"optimizer": {"name": "alrao"}}
    engine_of(tmp_path / "run", **alrao, regularizers=[{"name": "variational", "layers": ["features.1"]}])
    with pytest.raises(ConfigError, match=r"features\.2") as caught:
        engine_of(tmp_path / "run", **alrao, regularizers=[{"name": "dropconnect", "layers": ["features.2"]}])
    assert "model.features" not in str(caught.value)


def test_the_order_of_the_list_changes_nothing():
    drawn = []
    both = [{"name": "dropconnect", "rate": 0.5}, {"name": "variational", "deviation": 0.5}]
    for order in (both, both[::-1]):
        torch.manual_seed(0)
        net = torch.nn.Sequential(torch.nn.Linear(6, 5), torch.nn.ReLU(), torch.nn.Linear(5, 3)).train()
        x = torch.randn(4, 6)
        run = prepare(net, *validate_config({"regularizers": order}).regularizers, example=x[:2], samples=100)
        torch.manual_seed(1)
        drawn.append(run.model(x))
    assert torch.equal(*drawn)
