"""Each method has one set of options and defaults: in `prepare`, in a run, and in the class that implements it."""

import inspect
from dataclasses import fields, replace
from itertools import product

import pytest
import torch
from torch import nn

import structlearn
from structlearn import alrao, maxmin, penalties, pruning, regularizers, scala, shrinknets, sparse
from structlearn import methods as m
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import resolve_config, resolve_for_resume
from structlearn.hpc.methods.build_optimizer import build_optimizer
from structlearn.hpc.methods.build_training import configured_methods
from structlearn.methods.method import Method

METHODS = {name: each for name, each in vars(m).items() if isinstance(each, type) and issubclass(each, Method)}
OWN_KEYS = {"ema", "swa", "clip", "maxmin"}
"""Methods that a run does not choose by name in a section."""
NEEDED = {
    "bn_lasso": {"strength": 0.001},
    "norm": {"strength": 0.001},
    "budget": {"flops": 0.5},
    "distill": {"teacher": "runs/big"},
    "gossip": {"rho": 0.5},
    "local_sgd": {"tau": 2},
}
"""Options without a default."""


def options(method) -> dict:
    return {each.name: getattr(method, each.name) for each in fields(method) if each.name != "name"}


def test_every_method_is_compared():
    assert {name for name, each in METHODS.items() if not each.key} == OWN_KEYS


@pytest.mark.parametrize("name", sorted(METHODS.keys() - OWN_KEYS))
def test_a_run_has_the_options_and_defaults_of_prepare(name):
    method = METHODS[name](**NEEDED.get(name, {}))
    in_list = method.key in {"regularizers", "penalties"}
    section = {"name": method.name, **NEEDED.get(name, {})}
    # Without a patience, a run derives until_epoch from its number of epochs, which prepare does not know.
    section |= {"patience": method.patience} if hasattr(method, "patience") else {}
    found = getattr(resolve_config({method.key: [section] if in_list else section}), method.key)
    found = found[0] if in_list else found
    assert isinstance(found, type(method))
    # A run's file shows the number that Alrao's null stands for.
    expected = options(method) | ({"lr_min": 1e-5} if name == "alrao" else {})
    assert {key: getattr(found, key) for key in expected} == expected
    if type(found) is not type(method):  # a run may add keys, but defines none of the method's again
        assert not inspect.get_annotations(type(found)).keys() & options(method).keys()


def test_no_further_rule_of_a_run_changes_the_options_of_a_method():
    """Only what a loop cannot know may differ: its epochs, and the widths of a built-in model."""
    sections = {name: {"name": each.name, **NEEDED.get(name, {})} for name, each in METHODS.items() if each.key}
    optimizers = [name for name in sections if METHODS[name].key == "optimizer"]
    differing = set()
    for first, name in product([None, *optimizers], sorted(sections.keys() - optimizers)):
        key = METHODS[name].key
        values = {key: [sections[name]] if key in {"regularizers", "penalties"} else sections[name]}
        config = resolve_config(values | {"optimizer": sections.get(first, {"name": "adamw", "lr": 0.003})})
        for compared in filter(None, (first, name)):
            in_loop = METHODS[compared](**NEEDED.get(compared, {}))
            in_run = config.method_sections.get(in_loop.key) or config.method_sections[f"{in_loop.key}.0"]
            if compared == "alrao":
                in_loop = replace(in_loop, lr_min=in_loop.lowest_rate(is_scaled=config.pruning.adds_scaling))
            differing |= {option for option, value in options(in_loop).items() if getattr(in_run, option) != value}
    assert differing == {"until_epoch", "lr_scale"}


def classifier(outputs):
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, outputs))


@pytest.mark.parametrize(
    ("name", "kind", "rates"),
    [
        ("adam", torch.optim.Adam, {10: 0.01, 100: 0.0032, 1000: 0.001}),
        ("adagrad", torch.optim.Adagrad, {10: 0.1, 1000: 0.01}),
        ("rmsprop", torch.optim.RMSprop, {10: 0.01, 1000: 0.001}),
        ("sgd", torch.optim.SGD, {10: 1.0, 1000: 1.0}),
    ],
)
def test_the_rate_of_scaled_layers_follows_the_outputs_in_both(name, kind, rates):
    values = {"pruning": {"name": "scala"}, "optimizer": {"name": name}}
    for outputs, rate in rates.items():
        run = structlearn.prepare(classifier(outputs), m.scala())
        of_run, of_set_15 = (build_optimizer(resolve_config(values, each).optimizer, run.model) for each in (None, 15))
        assert of_run.defaults["lr"] == run.optimizer(kind).defaults["lr"] == rate
        assert of_set_15.defaults["lr"] == rates[10]


@pytest.mark.parametrize(("given", "lowest"), [({}, 0.01), ({"lr_min": 1e-5}, 1e-5), ({"lr_max": 1.0}, 1e-5)])
def test_alrao_raises_its_lower_end_for_scaled_layers_in_both(given, lowest):
    config = resolve_config({"pruning": {"name": "scala"}, "optimizer": {"name": "alrao", **given}})
    rates = structlearn.prepare(classifier(3), m.scala(), m.alrao(**given)).optimizer().param_groups[0]["rates"]
    assert config.optimizer.lr_min == lowest == pytest.approx(float(rates.min()))


@pytest.mark.parametrize("name", ["norm", "bn_lasso"])
def test_a_penalty_with_a_target_trains_with_auto_in_both(name):
    target = {"target": {"parameters": 0.5}}
    for given, expected in ((target, "auto"), (target | {"proximal": True}, "sgd"), ({"strength": 0.001}, "sgd")):
        values = {"pruning": {"name": name, **given}}
        run = structlearn.prepare(classifier(3), METHODS[name](**given), example=torch.randn(2, 4), steps=50)
        assert resolve_config(values).optimizer.name == expected
        assert isinstance(run.optimizer(), torch.optim.SGD) == (expected == "sgd")
        assert resolve_config(values, 15).optimizer.name == "sgd"
    with pytest.raises(ValueError, match=r"give a target.*or a strength"):
        METHODS[name]()


@pytest.mark.parametrize("name", ["dropout", "dropconnect"])
def test_dropout_is_weaker_in_a_model_of_tokens_unless_the_training_began_earlier(name):
    def prepared(first_layer):
        model = nn.Sequential(first_layer, nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 5))
        run = structlearn.prepare(model, METHODS[name]())
        run.optimizer()
        return run, run.regularizers.each[0]

    assert prepared(nn.Linear(5, 8))[1].rate == 0.5
    run, regularizer = prepared(nn.Embedding(5, 8))
    run.load_state_dict(run.state_dict())
    assert regularizer.rate == 0.1
    run.load_state_dict({key: value for key, value in run.state_dict().items() if key != "dropout_rate"})
    assert regularizer.rate == 0.5
    assert resolve_config({"regularizers": [{"name": name}]}, 15).regularizers[0].rate == 0.5


def test_a_run_averages_as_prepare_does():
    assert configured_methods(resolve_config({"ema": {}}))["ema"] == m.ema()
    assert options(resolve_config({"ema": {}}).ema) == options(m.ema())
    assert resolve_config({"swa": {}}).swa.start == m.swa(steps=1).start
    assert options(m.swa(steps=1)).keys() == {"start", "steps"}  # a run counts the steps itself


@pytest.mark.parametrize("proximal", [{"pruning": {"name": "norm"}}, {"penalties": [{"name": "l1", "proximal": True}]}])
def test_a_run_clips_as_prepare_does(proximal):
    config = resolve_config({"optimizer": {"clip_norm": 2.0}, **proximal})
    assert configured_methods(config)["optimizer.clip_norm"] == m.clip(norm=2.0)


@pytest.mark.parametrize(("methods", "values"), [((), {}), ((m.scala(),), {"pruning": {"name": "scala"}})])
def test_the_default_sgd_is_that_of_a_run(methods, values):
    group = structlearn.prepare(nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 2)), *methods).optimizer().param_groups[0]
    section = resolve_config(values | {"optimizer": {"name": "sgd"}}).optimizer
    assert (group["lr"], group["momentum"]) == (section.lr, section.momentum)


IMPLEMENTATIONS = [
    ("alrao", alrao.SGD), ("alrao", alrao.Alrao), ("alrao", alrao.Switch), ("alrao_adam", alrao.Adam),
    ("bn_lasso", pruning.BnLasso), ("norm", pruning.Norm), ("scalp", pruning.ScaLP), ("scala", scala.adopt),
    ("shrinknets", shrinknets.ShrinkNets), ("shrinknets", shrinknets.adopt), ("maxmin", maxmin.convert),
    ("snip", sparse.Scored), ("ticket", sparse.Ticket), ("l1_penalty", penalties.penalise),
    ("dropout", regularizers.Dropout), ("dropconnect", regularizers.DropConnect),
    ("label_smoothing", regularizers.LabelSmoothing), ("norm_noise", regularizers.NormNoise),
    ("weight_noise", regularizers.WeightNoise), ("reve", regularizers.Reve), ("shade", regularizers.Shade),
    ("targeted_dropout", regularizers.TargetedDropout), ("variational", regularizers.Variational),
]  # fmt: skip
ARGUMENTS = {"first_layer": "first", "power": "p", "gamma": "memory"}
"""Options whose argument has another name."""
AS_PUBLISHED = {
    alrao.SGD: {"clip_units": None},
    alrao.Adam: {"clip_units": None, "lr_min": 1e-5, "lr_max": 10.0},
    pruning.Norm: {"factors": "usual"},
    regularizers.DropConnect: {"first_layer": True},
    scala.adopt: {"batch_norm": False, "init_std": 1.0},
    shrinknets.adopt: {"units": ("channels",)},
}
"""Released defaults of the building blocks that differ from the method's, so that programs keep their results."""
CHOSEN_BY_SCORE = {sparse.Scored: {"scope": None}}
"""Defaults of a class that serves several methods, and takes that of the one that it is given."""


@pytest.mark.parametrize(("name", "implementation"), IMPLEMENTATIONS, ids=lambda each: getattr(each, "__name__", each))
def test_an_implementation_has_the_defaults_of_its_method(name, implementation):
    parameters, differing = inspect.signature(implementation).parameters, {}
    for option, value in options(METHODS[name](**NEEDED.get(name, {}))).items():
        parameter = parameters.get(ARGUMENTS.get(option, option))
        if value is not None and parameter is not None and parameter.default not in (parameter.empty, value):
            differing[option] = parameter.default  # None is left out: the method then decides by the training
    assert differing == (AS_PUBLISHED | CHOSEN_BY_SCORE).get(implementation, {})


def test_runs_that_began_with_earlier_defaults_keep_them():
    values = {"optimizer": {"name": "alrao-adam"}}
    optimizer = resolve_for_resume(values, resolve_config(values, 4)).optimizer
    assert (optimizer.lr_min, optimizer.lr_max) == (1e-5, 10.0)
    values = {"optimizer": {"clip_norm": 2.0}, "pruning": {"name": "norm"}}
    resumed = resolve_for_resume(values, resolve_config(values, 4))
    assert configured_methods(resumed)["optimizer.clip_norm"] == m.clip(norm=2.0, shorten=False)


def test_clipping_without_proximal_steps_keeps_its_identity():
    values = {"optimizer": {"name": "sgd", "clip_norm": 2.0}}
    assert compute_run_id(resolve_config(values)) == compute_run_id(resolve_config(values, 4))


@pytest.mark.parametrize(("lr_min", "lr_max"), [(0.01, 0.1), (0.1, 10.0), (0.5, 10.0)])
def test_a_high_lr_min_alone_stays_valid_for_alrao_adam(lr_min, lr_max):
    assert resolve_config({"optimizer": {"name": "alrao-adam", "lr_min": lr_min}}).optimizer.lr_max == lr_max
    assert m.alrao_adam(lr_min=lr_min).lr_max == lr_max


@pytest.mark.parametrize(
    ("given", "interval"),
    [
        ({}, (1e-3, 1e-2)),
        ({"lr_max": 1e-4}, (1e-5, 1e-4)),
        ({"lr_min": 0.05}, (0.05, 0.1)),
        ({"lr_min": 0.2, "lr_max": 0.3}, (0.2, 0.3)),
    ],
)
def test_alrao_adam_has_its_narrow_interval_only_if_neither_end_is_given(given, interval):
    for method in (m.alrao_adam(**given), resolve_config({"optimizer": {"name": "alrao-adam", **given}}).optimizer):
        assert (method.lr_min, method.lr_max) == interval
