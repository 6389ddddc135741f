"""Dotted keys reach into lists, and into the searches of a sweep."""

from copy import deepcopy
from typing import Any

import pytest
import yaml

from structlearn.hpc.config.loading import load_config
from structlearn.hpc.config.overrides import set_dotted_key
from structlearn.hpc.runtime.errors import ConfigError


@pytest.mark.parametrize(
    ("key", "given", "item", "value", "expected"),
    [
        ("model.widths", "[8, 8]", "1", "4", "[8, 4]"),
        ("regularizers", "[{name: shade, Strength: 1}]", "0.strength", "2", "[{name: shade, strength: 2}]"),
        ("penalties", "[{name: l1, strength: 1}]", "0.name", "L1", "[{name: l1, strength: 1}]"),
        ("callbacks", "[{name: 'a:B', x: 1}]", "0.name", "a:C", "['a:C']"),
        ("callbacks", "['a:B', 'a:C']", "1.T", "2", "['a:B', {name: 'a:C', T: 2}]"),
        ("loggers", "tensorboard, WandB", "1.project", "p", "[tensorboard, {name: wandb, project: p}]"),
        ("model.freeze", "a", "0", "b", "[b]"),
        ("optimizer.groups", "[{match: a, name: sgd, momentum: 0}]", "0.name", "adam", "[{match: a, name: adam}]"),
        ("optimizer.groups", "[{name: adam, lr: 1}]", "0.name", "adamw", "[{name: adamw, lr: 1}]"),
        ("optimizer.groups", "[{match: [a, b]}]", "0.match.1", "c", "[{match: [a, c]}]"),
        ("loss", "{name: 'a:B', w: {'0': 1}}", "w.3", "2", "{name: 'a:B', w: {'0': 1, '3': 2}}"),
    ],
)
def test_setting_an_item_equals_giving_the_list(key: str, given: str, item: str, value: str, expected: str) -> None:
    changed = load_config(None, [f"--{key}", given, f"--{key}.{item}", value])
    assert changed == load_config(None, [f"--{key}", expected])


@pytest.mark.parametrize("key", ["a.2", "a.-1", "a.01", "a.x", "a.0.x", "empty.0", "missing.0.x", "a.²"])
def test_an_item_that_does_not_exist_is_one_error(key: str) -> None:
    values = {"a": [1, 2], "empty": []}
    with pytest.raises(ConfigError) as caught:
        set_dotted_key(values, key, 1)
    (problem,) = caught.value.problems
    assert key in problem
    assert values == {"a": [1, 2], "empty": []}


@pytest.mark.parametrize("literal", [False, True])
@pytest.mark.parametrize(
    ("given", "key", "expected"),
    [
        ("{}", "grid.a.b", "grid: {a.b: X}"),
        ("zip: {a.b: [1]}", "zip.a.b", "zip: {a.b: X}"),
        ("grid: {a: [[1]]}", "grid.a.0", "grid: {a: [[1]], a.0: X}"),
        ("{}", "random.a.b.uniform", "random: {a: {b: {uniform: X}}}"),
        ("{}", "random.a.0.b", "random: {a.0.b: X}"),
        ("random: {a.b: {uniform: [0, 1]}}", "random.a.b.uniform", "random: {a.b: {uniform: X}}"),
        ("random: {a: {choice: []}}", "random.a.b", "random: {a: {choice: []}, a.b: X}"),
        ("variants: {V: null}", "variants.V.tune.a.0.b", "variants: {V: {tune: {a.0.b: X}}}"),
        ("variants: {v0.1: {}}", "variants.v0.1.random.a.b", "variants: {v0.1: {random: {a.b: X}}}"),
        ("variants: {1: {tune: {a: {b: [1]}}}}", "variants.1.tune.a.b", "variants: {1: {tune: {a: {b: X}}}}"),
        ("variants: {V: {a.b: 1}}", "variants.V.a.b", "variants: {V: {a.b: X}}"),
        ("variants: {V: {a: [{b: 1}]}}", "variants.V.a.0.b", "variants: {V: {a: [{b: X}]}}"),
        ("variants: {V: {}}", "variants.V.a.0.b", "variants: {V: {a.0.b: X}}"),
    ],
)
def test_an_override_reaches_a_key_of_a_sweep(given: str, key: str, expected: str, literal: bool) -> None:
    sweep = yaml.safe_load(given)
    before = deepcopy(sweep)
    values: dict[str, Any] = {"sweep": sweep}
    set_dotted_key(values, f"sweep.{key}", "X", literal=literal)
    assert values["sweep"] == yaml.safe_load(expected)
    assert sweep == before
