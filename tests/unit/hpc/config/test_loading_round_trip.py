"""Any configuration reads back from its text as itself; any text at all is understood or refused."""

from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from string import ascii_lowercase
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import annotated_types
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic.fields import FieldInfo

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.default_sets import DEFAULT_SETS
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.identity import compute_run_id, identity_differences, run_identity
from structlearn.hpc.config.loading import config_to_dict, config_to_yaml, validate_config
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.config.sections.data_common import MeanStd, TextEncoding
from structlearn.hpc.config.sections.model import CustomModel
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.budget import budget
from structlearn.methods.size_target import AnySize, FlopsSize, LatencySize, ParametersSize
from structlearn.methods.unit_pruning import UnitRemoval
from structlearn.methods.variational import PriorOption

PLAIN = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text()
JSON = st.recursive(
    PLAIN, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3), max_leaves=5
)
WORDS = st.text(ascii_lowercase, min_size=1, max_size=8)
CUSTOM_NAMES = st.builds("{}.{}:{}".format, *[st.text(ascii_lowercase, min_size=1, max_size=5)] * 3)
SIZES = {
    FlopsSize: ("25%", "1.5 GFLOPs"),
    ParametersSize: ("0.5", "50K"),
    LatencySize: ("2ms", "500 us"),
    AnySize: ("20M", "2ms"),
}
ENCODINGS = ("utf-8", "cp1252", "utf-16")
PRIORS = (
    "gaussian",
    "laplace",
    {"polynomial": [0, -1e-7, 0.1]},
    {"points": [-1e4, 0, 1 / 3], "log_density": [-30, 0, -1e-5]},
)


def values_of(hint: Any, limits: tuple[Any, ...] = ()) -> st.SearchStrategy[Any]:
    """Every value that a field of the configuration may take, from its type."""
    origin, inner = get_origin(hint), get_args(hint)
    if hint in list(SIZES):
        made = st.floats(1e-9, 1) | st.sampled_from(SIZES[hint])
    elif hint in [PriorOption, TextEncoding]:
        made = st.sampled_from(PRIORS if hint == PriorOption else ENCODINGS)
    elif origin is Annotated:
        made = values_of(inner[0], (*limits, *inner[1:]))
    elif origin is Literal:
        made = st.sampled_from(inner)
    elif origin in {Union, UnionType}:
        made = st.one_of([values_of(choice) for choice in inner])
    elif hint == tuple[()]:
        made = st.just(())
    elif origin is tuple and inner[-1] is Ellipsis:
        least = [limit.min_length for limit in flat_limits(limits) if isinstance(limit, annotated_types.MinLen)]
        made = st.lists(values_of(inner[0]), min_size=sum(least), max_size=4).map(tuple)
    elif origin is dict:
        made = st.dictionaries(values_of(inner[0]), values_of(inner[1]), min_size=1, max_size=3)
    elif origin is tuple:
        made = st.tuples(*map(values_of, inner))
    else:
        made = section(hint) if is_dataclass(hint) else scalar(hint, list(flat_limits(limits)))
    return made


def flat_limits(limits: tuple[Any, ...]) -> Iterator[Any]:
    for limit in limits:
        yield from limit.metadata if isinstance(limit, FieldInfo) else (limit,)


def scalar(kind: Any, limits: list[Any]) -> st.SearchStrategy[Any]:
    low = max((limit.ge for limit in limits if isinstance(limit, annotated_types.Ge)), default=None)
    above = next((limit.gt for limit in limits if isinstance(limit, annotated_types.Gt)), None)
    top = next((limit.le for limit in limits if isinstance(limit, annotated_types.Le)), None)
    below = next((limit.lt for limit in limits if isinstance(limit, annotated_types.Lt)), None)
    if kind is int:
        return st.integers(min_value=low, max_value=top)
    if kind is float:
        return st.floats(
            min_value=above if low is None else low,
            max_value=below if top is None else top,
            exclude_min=above is not None,
            exclude_max=below is not None,
            allow_nan=False,
            allow_infinity=False,
        )
    if kind is str:
        pattern = next((limit.pattern for limit in limits if hasattr(limit, "pattern")), None)
        least = sum(limit.min_length for limit in limits if isinstance(limit, annotated_types.MinLen))
        most = min((limit.max_length for limit in limits if isinstance(limit, annotated_types.MaxLen)), default=None)
        return st.text(min_size=least, max_size=most) if not pattern else CUSTOM_NAMES if ":" in pattern else WORDS
    return {bool: st.booleans(), NoneType: st.none()}[kind]


def section(kind: Any) -> st.SearchStrategy[Any]:
    hints = get_type_hints(kind, include_extras=True)
    by_hand = {"options", "criterion", "criterion_options"} if kind is budget else {"options"}
    made = {field.name: values_of(hints[field.name]) for field in fields(kind) if field.name not in by_hand}
    if kind is budget:
        made["criterion"] = st.none() | CUSTOM_NAMES
        made["criterion_options"] = st.none() | st.dictionaries(WORDS, JSON, max_size=3)
    if kind in {CustomModel, CustomData}:
        made["options"] = st.dictionaries(WORDS.filter(lambda word: word not in {"name", "options"}), JSON, max_size=3)
    if kind is CustomData:
        made["collate"] = st.sampled_from([None, "pad"]) | CUSTOM_NAMES
        made["valid_collate"] = made["test_collate"] = st.sampled_from([None, "auto", "stack", "pad"]) | CUSTOM_NAMES
    if issubclass(kind, UnitRemoval):  # each method has its own kinds
        made["units"] = st.sampled_from([kind.units, ("channels",)])
    if kind is Config:
        made["defaults_version"] = st.sampled_from(list(DEFAULT_SETS))
    chosen = st.fixed_dictionaries(made)
    if kind is MeanStd:  # as many means as deviations
        chosen = chosen.map(
            lambda values: {key: each[: min(map(len, values.values()))] for key, each in values.items()}
        )
    return chosen.map(lambda values: kind(**values))


CONFIGS = section(Config)


def refused(values: dict[str, Any]) -> tuple[str, ...]:
    """The problems with values; none where they are a configuration."""
    try:
        validate_config(values)
    except ConfigError as error:
        return error.problems
    return ()


@given(CONFIGS)
@settings(deadline=None, max_examples=200)
def test_values_and_text_come_back(config: Config) -> None:
    assert validate_config(config_to_dict(config)) == config
    assert validate_config(yaml_io.parse_yaml(config_to_yaml(config), "text")) == config


@given(CONFIGS, CONFIGS)
@settings(deadline=None, max_examples=100)
def test_equal_identity_and_only_that_means_no_difference(one: Config, other: Config) -> None:
    assert identity_differences(one, one) == []
    assert (
        (identity_differences(one, other) == [])
        == (run_identity(one) == run_identity(other))
        == (compute_run_id(one) == compute_run_id(other))
    )
    assert [line.partition(":")[0] for line in identity_differences(one, other)] == [
        line.partition(":")[0] for line in identity_differences(other, one)
    ]


@given(CONFIGS, JSON, st.randoms(use_true_random=False))
@settings(deadline=None, max_examples=300)
def test_any_value_in_any_place_is_taken_or_refused_by_its_key(config: Config, value: Any, chance: Any) -> None:
    """Not one crash, and the message names the place (or a section around it, where its kind is wrong)."""
    values = config_to_dict(config)
    place = chance.choice(sorted(flatten_keys(values)))
    *path, last = place.split(".")
    node = values
    for part in path:
        node = node[part]
    node[last] = value
    for problem in refused(values):
        assert problem.startswith(place.partition(".")[0])
        assert not any(word in problem for word in ("\n", "pydantic", "ArgsKwargs", "tuple["))


def test_a_key_with_a_line_break_is_told_in_one_line() -> None:
    assert refused({"swa": {"a\nb": 1}}) == ("swa.a\\nb: unknown key; allowed: start, samples",)


@given(st.text(alphabet="ab:-[]{},\n '\"#&*!|>%@`\t1e.0~?\x00é", max_size=40))
@settings(deadline=None, max_examples=500)
def test_any_text_is_understood_or_refused(text: str) -> None:
    try:
        values = yaml_io.parse_yaml(text, "text")
    except ConfigError:
        return
    if isinstance(values, dict):
        assert all(refused(values))


@pytest.mark.parametrize("values", [{}, {"data": {}}, {"model": {}, "optimizer": {}}])
def test_left_out_means_default(values: dict[str, Any]) -> None:
    assert validate_config(values) == Config()
