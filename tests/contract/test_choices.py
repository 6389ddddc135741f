"""Every choice that the configuration offers is one that the program has, with the same options and defaults."""

import inspect
from dataclasses import fields
from typing import Any, get_args, get_origin, get_type_hints

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

# ruff: noqa: E402 - what follows needs torch
from structlearn.hpc.config.data_files import locate
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.sections import data, lr_schedule, model, optimizer
from structlearn.hpc.config.sections import pruning as pruning_config
from structlearn.hpc.config.sections import regularization as penalties_config
from structlearn.hpc.config.sections import regularization as regularizers_config
from structlearn.hpc.config.sections.exchange import ExchangeConfig
from structlearn.methods.unit_pruning import UnitPruning
from structlearn.models import ACTIVATIONS, MODELS, Norm, build
from structlearn.models.input_shapes import Stem
from structlearn.models.pooling import Pooling


def sections(union: Any) -> dict[str, Any]:
    """The sections of a union by each name that they serve."""
    found: dict[str, Any] = {}
    for kind in get_args(get_args(union)[0]):
        section = get_args(kind)[0]
        name = get_type_hints(section)["name"]
        names = get_args(name) if get_args(name) and get_origin(name) is not None else ()
        found |= dict.fromkeys(names, section)
    return found


NETWORKS = {name: kind for name, kind in sections(model.ModelConfig).items() if kind is not model.CustomModel}


def test_every_network_can_be_chosen_and_nothing_else() -> None:
    assert set(NETWORKS) == set(MODELS)


@pytest.mark.parametrize("name", sorted(MODELS))
def test_a_network_takes_the_options_of_its_section_with_the_same_defaults(name: str) -> None:
    parameters = [each for made in (MODELS[name], build) for each in inspect.signature(made).parameters.values()]
    built = {each.name: each.default for each in parameters if each.kind is each.KEYWORD_ONLY}
    chosen = validate_config({"model": {"name": name}}).model
    of_the_run = {"name", *model.NON_BUILDER_KEYS}
    given = {field.name: getattr(chosen, field.name) for field in fields(chosen) if field.name not in of_the_run}
    assert given == built


def test_names_of_activations_stems_and_poolings_are_those_of_the_networks() -> None:
    assert set(get_args(model.Activation)) == set(ACTIVATIONS)
    assert set(get_args(model.Norm)) == set(get_args(Norm.__value__))
    assert set(get_args(model.Stem)) == set(get_args(Stem.__value__))
    assert set(get_args(model.Pooling)) == set(get_args(Pooling.__value__))


def test_every_image_set_has_a_published_form() -> None:
    names = get_args(get_type_hints(data.ImageFiles)["name"])
    assert set(names) == set(data.IMAGE_FILES) == set(locate.PUBLISHED_DATASETS)


@pytest.mark.parametrize("name", sorted(sections(optimizer.OptimizerConfig)))
def test_every_optimizer_can_be_built(name: str) -> None:
    from structlearn.hpc.methods import build_optimizer

    own = {} if name.startswith(("alrao", "auto")) else {"lr": 0.25}  # there it is a factor on all rates
    chosen = validate_config({"optimizer": {"name": name, **own, "weight_decay": 0.125}}).optimizer
    made = build_optimizer.build_optimizer(chosen, torch.nn.Linear(3, 1))
    (group,) = made.param_groups
    assert (group["lr"], group["weight_decay"]) == (own.get("lr", 1.0), 0.125)
    same = {field.name for field in fields(chosen)} & group.keys() - {"rates"}
    assert same >= {*own, "weight_decay"}
    assert all(group[key] == getattr(chosen, key) for key in same)


@pytest.mark.parametrize("name", sorted(sections(ExchangeConfig)))
def test_every_exchange_can_be_built(name: str) -> None:
    from structlearn.hpc import exchange
    from structlearn.hpc.auto_exchange.choice import apply_choice
    from structlearn.hpc.comm.single_process import SingleProcess

    network = torch.nn.Linear(2, 2)
    stepper = torch.optim.SGD(network.parameters(), lr=0.1)
    options = inspect.signature(sections(ExchangeConfig)[name]).parameters.values()
    needed = {option.name: 1 for option in options if option.default is option.empty}
    config = apply_choice(validate_config({"exchange": {"name": name, **needed}}), {}, 1)
    assert (
        exchange.build_exchange(config, SingleProcess(), network, stepper, exchange.PauseSchedule(1, None, 1))
        is not None
    )


@pytest.mark.parametrize("name", sorted(sections(lr_schedule.ScheduleConfig)))
def test_every_schedule_gives_a_rate(name: str) -> None:
    from structlearn.hpc.methods.lr_scheduler import LRSchedule

    needed = {"milestones": [1]} if name == "step" else {}
    chosen = validate_config({"schedule": {"name": name, **needed}}).schedule
    assert LRSchedule(chosen, 10, 5).factor(0, 0) == pytest.approx(1.0)


METHODS = {
    name: section
    for name, section in sections(pruning_config.PruningConfig).items()
    if issubclass(section, UnitPruning)
}


@pytest.mark.parametrize("name", sorted(METHODS))
def test_every_pruning_can_be_built_with_the_defaults_of_its_method(name: str) -> None:
    from structlearn.training import prepare

    config = validate_config({"pruning": {"name": name}}).pruning
    network = torch.nn.Sequential(
        torch.nn.Linear(3, 8), torch.nn.BatchNorm1d(8), torch.nn.ReLU(), torch.nn.Linear(8, 2)
    )
    training = prepare(network, config, example=torch.rand(4, 3), samples=8)
    training.optimizer()
    pruner = training.pruner
    assert type(pruner).__name__.lower() == name.replace("_", "")
    defaults = {
        each.name: each.default
        for each in inspect.signature(type(pruner)).parameters.values()
        if each.default is not each.empty
    }
    if name == "norm":  # the class has the published factors, and the method spares an output layer with many outputs
        assert (defaults.pop("factors"), pruner.factors) == ("usual", "balanced")
    renamed = {"gamma": "memory", "power": "p"}
    for field in fields(config):
        key, value = renamed.get(field.name, field.name), getattr(config, field.name)
        assert key not in defaults or value in {None, defaults[key]}, field.name  # None: the method's own


PENALTIES = sections(penalties_config.PenaltyConfig)


def test_every_penalty_can_be_chosen_and_nothing_else() -> None:
    from structlearn.penalties.network_penalty import PENALTY_NAMES

    assert set(PENALTIES) == set(PENALTY_NAMES)


@pytest.mark.parametrize("name", sorted(PENALTIES))
def test_every_penalty_can_be_built_with_the_defaults_of_penalise(name: str) -> None:
    from structlearn.penalties import penalise
    from structlearn.training import prepare

    network = torch.nn.Sequential(torch.nn.Linear(3, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 2))
    chosen = validate_config({"penalties": [{"name": name}]}).penalties
    training = prepare(network, *chosen, samples=50)
    training.optimizer()
    (made,) = training.acting
    alone = penalise(network, name, strength=0.1 / 50)
    assert made.value() == alone.value()
    assert (made.strength, made.proximal, made.layers) == (0.1 / 50, alone.proximal, alone.layers)


REGULARIZERS = sections(regularizers_config.RegularizerConfig)


@pytest.mark.parametrize("name", sorted(REGULARIZERS))
def test_every_regularizer_can_be_built_with_the_defaults_of_its_method(name: str) -> None:
    from structlearn.training import prepare

    network = torch.nn.Sequential(
        torch.nn.Linear(3, 8), torch.nn.BatchNorm1d(8), torch.nn.ReLU(), torch.nn.Linear(8, 2)
    )
    needed = {"teacher": torch.nn.Linear(3, 2)} if name == "distill" else {}
    (config,) = validate_config({"regularizers": [{"name": name, **needed}]}).regularizers
    training = prepare(network, config, example=torch.rand(4, 3), samples=50)
    (made,) = training.regularizers.each
    assert type(made).__name__.lower() == {"distill": "distillation"}.get(name, name.replace("_", ""))
    given = inspect.signature(type(made)).parameters
    defaults = {each.name: each.default for each in given.values() if each.default is not each.empty}
    for field in fields(config):
        value = getattr(config, field.name)
        if field.name in defaults and value is not None:
            assert value == defaults[field.name], field.name
    training.regularizers.remove()
    assert not any(each._forward_pre_hooks or each._forward_hooks for each in training.model.modules())
