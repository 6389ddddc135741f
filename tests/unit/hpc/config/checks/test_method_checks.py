"""A configuration and `prepare` refuse the same pairs of methods, each in its own spelling."""

import warnings
from itertools import combinations_with_replacement

import pytest
import torch
from prodigyopt import Prodigy
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.method import Method
from structlearn.models import build

OPTIMIZERS = {"sgd": torch.optim.SGD, "adam": torch.optim.Adam, "prodigy": Prodigy}
METHODS = {name: kind for name, kind in vars(m).items() if isinstance(kind, type) and issubclass(kind, Method)}
REQUIRED = {
    "norm": {"strength": 0.001},
    "bn_lasso": {"strength": 0.001},
    "budget": {"flops": 0.8},
    "gossip": {"rho": 0.5},
    "local_sgd": {"tau": 2},
}
CHOICES = [
    *((name, {}) for name in METHODS if name not in {"maxmin", "clip"}),  # a run has no section for these two
    ("adam", {}),
    ("prodigy", {}),
    ("loss", {}),
    ("regression", {}),
    ("sgd", {"weight_decay": 0.01}),
    ("auto", {"weight_decay": "auto"}),
    ("l1_penalty", {"strength": "auto"}),
    ("l1_penalty", {"proximal": True}),
    ("l1_penalty", {"proximal": True, "factors": {"head": 1.0}}),
    ("group_lasso_penalty", {"proximal": True, "factors": {"features.1": 1.0}}),
    ("bn_lasso_penalty", {"proximal": True}),
    ("norm", {"proximal": True, "target": {"flops": 0.8}}),
    ("budget", {"distill": True}),
    ("shade", {"logits": True}),
    ("local_sgd", {"momentum": "reset"}),
    ("local_sgd", {"compress": "sign"}),
    ("gossip", {"momentum": "reset"}),
]
ALONE = [
    ("alrao", {"lr_min": 20.0}),
    ("alrao", {"nesterov": True}),
    ("budget", {"parameters": 0.5}),
    ("dropout", {"layers": ["head", "head"]}),
    ("gossip", {"compress": "int8", "slices": 2}),
    ("gossip", {"peers": "matrix"}),
    ("label_noise", {"deviation": 0.1}),
    ("local_sgd", {"delay": 1}),
    ("local_sgd", {"rate": 0.5}),
    ("norm", {"every_epochs": 2, "until_epoch": 1}),
    ("norm", {"fine_tuning": False, "min_lr": 1.0}),
    ("norm", {"fine_tuning": False, "until_epoch": 2}),
    ("norm", {"min_lr": 0.001}),
    ("norm", {"mix": 0.5}),
    ("norm", {"target": {"flops": 0.8}, "patience": 2}),
    ("scalp", {"penalty": "l2", "proximal": True}),
    ("shrinknets", {"threshold": 0.1}),
    ("ticket", {"share": 0.5, "rate": 0.2, "rounds": 2}),
]
PARTS = 6
"""All pairs in one test would come close to its time limit on a busy machine."""


def key_of(name):
    if name in METHODS:
        return METHODS[name].key or name
    return "optimizer" if name in OPTIMIZERS else name


def cases():
    """Yield the choices with contradicting options, and each pair that a configuration can express."""
    yield from ((choice,) for choice in ALONE)
    for first, second in combinations_with_replacement(CHOICES, 2):
        if key_of(first[0]) != key_of(second[0]) or key_of(first[0]) in {"penalties", "regularizers"}:
            yield first, second


def refusal_of_configuration(*choices):
    data = {"name": "json:loads", "task": "classification"}
    values = {"data": data, "model": {"name": "mlp", "norm": "batch"}, "penalties": [], "regularizers": []}
    for name, options in choices:
        key = key_of(name)
        section = {"name": METHODS[name].name if name in METHODS else name, **REQUIRED.get(name, {}), **options}
        if name == "regression":
            data["task"] = name
        elif name == "loss":
            values[key] = {"name": "torch.nn:CrossEntropyLoss"}
        elif key in {"penalties", "regularizers"}:
            values[key].append(section | {"teacher": "json:loads"} if name == "distill" else section)
        else:
            values[key] = options if name in {"ema", "swa"} else section
    config = resolve_config(values)
    try:
        check_config(config, None, 1)
    except ConfigError as error:
        return str(error)
    return ""


def refusal_of_prepare(*choices):
    model, given = build("mlp", (4,), 3, widths=(8,), norm="batch"), dict(choices)
    required = REQUIRED | {"swa": {"steps": 100}, "distill": {"teacher": nn.Linear(4, 3)}}
    methods = [METHODS[name](**required.get(name, {}), **options) for name, options in choices if name in METHODS]
    optimizer = next((name for name in given if name in OPTIMIZERS), None)
    arguments = {
        "task": "regression" if "regression" in given else "classification",
        "criterion": nn.CrossEntropyLoss() if "loss" in given else None,
        "batches": [(torch.randn(6, 4), torch.arange(6) % 3)],
    }
    try:
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            run = structlearn.prepare(
                model, *methods, samples=6, steps=100, trained=False, inplace=True, resuming=True, **arguments
            )
            run.optimizer(OPTIMIZERS.get(optimizer), **given.get(optimizer, {}))
    except ValueError as error:
        return str(error)
    if isinstance(run, structlearn.DistributedTraining):
        run.finish()
    return ""


def disagreements(chosen):
    for choices in chosen:
        configured, prepared = refusal_of_configuration(*choices), refusal_of_prepare(*choices)
        fails_at_a_cut = dict(choices).keys() == {"prodigy", "scalp"}  # only then does a loop see the optimizer's state
        if bool(configured) != bool(prepared or fails_at_a_cut):
            yield choices, configured, prepared


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_both_entries_refuse_the_same_options():
    with_options = [choices for choices in cases() if all(options or name not in METHODS for name, options in choices)]
    assert list(disagreements(with_options)) == []


@pytest.mark.parametrize(
    ("choice", "is_refused"),
    [(("ticket", {}), False), (("local_sgd", {"momentum": "mix"}), False), (("gossip", {"momentum": "mix"}), True)],
)
def test_both_entries_judge_prodigy_alike(choice, is_refused):
    for refusal in (refusal_of_configuration, refusal_of_prepare):
        assert bool(refusal(("prodigy", {}), choice)) == is_refused
        assert not refusal(("auto", {}), choice)


@pytest.mark.slow
@pytest.mark.parametrize("part", range(PARTS))
def test_both_entries_refuse_the_same_among_all_pairs(part):
    assert list(disagreements(list(cases())[part::PARTS])) == []


def test_a_configuration_names_keys_and_prepare_names_arguments():
    choice = ("local_sgd", {"rate": 0.5})
    assert "exchange.rate: got 0.5, beside exchange.tau: 2;" in refusal_of_configuration(choice)
    assert "local_sgd: rate: got 0.5, beside tau=2;" in refusal_of_prepare(choice)


@pytest.mark.parametrize("choice", [("dropout", {"layers": ["nowhere"]}), ("shade", {"factors": {"nowhere": 1.0}})])
def test_errors_name_layers_without_the_wrapper_of_alrao(choice):
    message = refusal_of_prepare(("alrao", {}), choice)
    assert "'nowhere'" in message
    assert " features.1" in message
