"""Find the configuration with which a class of transformers builds the shapes of a pruned model.

Nothing is known about the class; it is built on the meta device with one key changed at a time.

1. The depth of each list of layers is the key that changes its length.
2. Most sizes are products of powers of keys: a projection has `heads * head_dim` rows, and `head_dim` may be
   `hidden_size / heads`. Scaling a key shows its exponents, and the pruned sizes then give linear equations for the
   logarithms of the new values.
3. If these have no solution, keys that default to None, such as GPT-2's `n_inner`, get the values that they stand for,
   and take part.
"""

import copy
import math
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import combinations, islice
from typing import Any, Final

import numpy as np
import torch
from torch import nn

from structlearn.rebuild.block_deletion import entries_of, lists_with_removed_blocks, without_removed_blocks
from structlearn.rebuild.pruned_shape import all_tensors
from structlearn.rebuild.transformers_models import MASK_EMBEDDING, uncut_config
from structlearn.structure.residual_blocks import is_removed
from structlearn.structure.uncut_sizes import uncut_sizes

PROBE_FACTORS: Final = (2, 1 / 2, 3, 1 / 3)
"""A key is scaled by the first of these that the class accepts."""
PROBE_VALUE: Final = 94
"""An unusual size, which shows where a key without a value goes."""
MAX_KEY_CHOICES: Final = 1000
"""The subsets of keys that are tried where several keys have the same effect."""
PER_LAYER_KEY: Final = re.compile(r"layer|block|attention|window")
"""Lists with such a name and one entry for each layer lose the entries of removed blocks."""
STAGE_KEYS: Final = ("stage_names", "out_features", "out_indices")
"""Keys of a backbone that name its layers. Where they forbid a smaller depth, they get their defaults."""

Values = dict[str, Any]
"""A configuration as plain data."""
Key = tuple[str | int, ...]
"""The keys and indices that lead to one of its values."""
Sizes = dict[tuple[str, str | int], int]
"""The length of each (tensor, axis), and the value of each (module, integer attribute)."""


def matching_configs(model: nn.Module) -> Iterator[Any]:
    """Yield configurations that give the tensors of a pruned model without its removed blocks, the simplest first.

    Raises:
        ValueError: there is none.
    """
    with without_removed_blocks(model):
        _check_uniform(model)
        target, shapes = _sizes(model), _shapes(model)
    search = _Search(model)
    values = search.uncut
    for name, keys in lists_with_removed_blocks(model).items():
        values = search.shortened(values, name, len(entries_of(model.get_submodule(name))), keys)
    if (built := search.build(values)) is None or _shapes(built).keys() != shapes.keys():
        raise ValueError("its class builds other layers from the configuration than it has")
    before, closest, is_found = _sizes(built), _shapes(built), False
    for fills_defaults in (False, True):
        for solution in search.solutions(search.filled(values, before) if fills_defaults else values, before, target):
            if (built := search.build(solution)) is not None and (closest := _shapes(built)) == shapes:
                is_found = True
                yield search.config(solution)
        if is_found:
            return
    name = next((name for name, shape in shapes.items() if closest.get(name) != shape), next(iter(shapes)))
    raise ValueError(f"no values of its configuration give all of its shapes, such as {shapes[name]} for {name}")


def _check_uniform(model: nn.Module) -> None:
    """Raise ValueError if tensors in the same place of several layers no longer have one shape."""
    seen: dict[object, tuple[str, tuple[int, ...]]] = {}
    for prefix, module in model.named_modules():
        if is_removed(module):
            raise ValueError(f"{prefix} was removed, which is not in a list of layers")
        for key, uncut in uncut_sizes(module).shapes.items():
            if isinstance(tensor := getattr(module, key, None), torch.Tensor):
                name, shape = f"{prefix}.{key}", tuple(tensor.shape)
                first, first_shape = seen.setdefault((re.sub(r"\.\d+\.", "..", name, count=1), *uncut), (name, shape))
                if shape != first_shape:
                    raise ValueError(
                        f"its layers differ ({first} has the shape {first_shape}, {name} {shape}); "
                        f"the option uniform of budget keeps them alike"
                    )


def _shapes(model: nn.Module) -> dict[str, tuple[int, ...]]:
    return {name: tuple(each.shape) for name, each in all_tensors(model).items() if not MASK_EMBEDDING.search(name)}


def _sizes(model: Any) -> Sizes:
    found: Sizes = {(name, axis): size for name, shape in _shapes(model).items() for axis, size in enumerate(shape)}
    for name, module in model.named_modules():
        found |= {(name, key): value for key, value in vars(module).items() if type(value) is int}
    found |= {("config", str(key)): each for key, each in _leaves(model.config.to_dict()) if type(each) is int}
    return {place: size for place, size in found.items() if size > 0}


def _leaves(values: Any, key: Key = ()) -> Iterator[tuple[Key, Any]]:
    """Yield the values of a configuration, with those of nested ones and of short lists. Token ids are no sizes."""
    if isinstance(values, dict) or (isinstance(values, list) and len(values) <= 8):
        for name, each in values.items() if isinstance(values, dict) else enumerate(values):
            if not re.search(r"token(_ids?|s)$|label2id|id2label", str(name)):
                yield from _leaves(each, (*key, name))
    else:
        yield key, values


def _holder(values: Values, key: Key) -> Any:
    holder: Any = values
    for name in key[:-1]:
        holder = holder[name]
    return holder


def _changed(values: Values, changes: Mapping[Key, Any]) -> Values:
    values = copy.deepcopy(values)
    for key, value in changes.items():
        _holder(values, key)[key[-1]] = value
    return values


def _like(old: float, value: float) -> float:
    """Return a value without rounding errors, as an integer if it is whole and replaces one.

    A fraction is rounded up, because classes truncate its product with a width.
    """
    return type(old)(round(value)) if math.isclose(value, round(value)) else round(value, 12) + 1e-12


class _Search:
    def __init__(self, model: nn.Module) -> None:
        config = uncut_config(model)
        self._model_class: Any = type(model)
        self._config_class = type(config)
        self.uncut: Values = config.to_dict()

    def config(self, values: Values) -> Any:
        return self._config_class.from_dict(copy.deepcopy(values))

    def build(self, values: Values) -> nn.Module | None:
        """Return the model on the meta device; None if the class refuses the values."""
        with suppress(Exception), torch.device("meta"):
            built: nn.Module = self._model_class(self.config(values))
            return built
        return None

    def _sizes_with(self, values: Values, key: Key, value: float) -> Sizes:
        built = self.build(_changed(values, {key: value}))
        return {} if built is None else _sizes(built)

    def shortened(self, values: Values, name: str, length: int, kept: list[str]) -> Values:
        """Return values with which a list of layers has only these entries."""
        options = [values]  # one key may give the depth of several lists
        for key in [key for key, value in _leaves(values) if value == length and all(map(str.isdigit, kept))]:
            changes: dict[Key, Any] = {key: len(kept)}
            for other, each in _holder(values, key).items() if isinstance(key[-1], str) else ():
                if isinstance(each, list) and len(each) == length and PER_LAYER_KEY.search(other):
                    changes[*key[:-1], other] = [each[int(index)] for index in kept]
            option = _changed(values, changes)
            options += [option, {name: each for name, each in option.items() if name.lstrip("_") not in STAGE_KEYS}]
        for option in options:
            layers = dict(built.named_modules()).get(name) if (built := self.build(option)) is not None else None
            if layers is not None and len(entries_of(layers)) == len(kept):
                return option
        raise ValueError(f"blocks were removed from {name}, and no key of its configuration gives their number")

    def filled(self, values: Values, sizes: Sizes) -> Values:
        """Return the same configuration, with the sizes that keys without a value stand for."""
        unset = [key for key, value in _leaves({"head_dim": None} | values) if value is None]  # many read it if given
        for key in unset:
            probed = self._sizes_with(values, key, PROBE_VALUE)
            for value in sorted({size for place, size in sizes.items() if probed.get(place) == PROBE_VALUE != size}):
                if self._sizes_with(values, key, value).items() >= sizes.items():
                    values = _changed(values, {key: value})
                    break
        return values

    def _exponents(self, values: Values, key: Key, value: float, sizes: Sizes) -> list[float] | None:
        """Return the power of a key in each size; None if it cannot be changed, or changes the layers."""
        for factor in PROBE_FACTORS:
            if probed := self._sizes_with(values, key, _like(value, value * factor)):
                if {place for place in probed.keys() ^ sizes.keys() if isinstance(place[1], int)}:
                    return None
                return [math.log(probed.get(place, math.nan) / size, factor) for place, size in sizes.items()]
        return None

    def solutions(self, values: Values, before: Sizes, target: Sizes) -> list[Values]:
        """Return the values that turn these sizes into the target, as far as the sizes are products of keys."""
        pruned = {size for place, size in before.items() if target.get(place, size) != size}
        columns = {
            (key, value): exponents
            for key, value in _leaves(values)
            if type(value) in {int, float} and value > 1 and any(size % value == 0 for size in pruned)
            if (exponents := self._exponents(values, key, value, before)) is not None
        }
        if not columns:
            return [values]
        powers = np.array(list(columns.values())).T
        ratios = np.log([target.get(place, size) / size for place, size in before.items()])
        # An attribute that has not followed the cuts is out of date, unless it is a quotient: the size of a head.
        is_known = np.array([isinstance(axis, int) for _, axis in before]) | (ratios != 0) | (powers < 0).any(1)
        rows = is_known & np.isclose(powers, powers.round()).all(1) & (powers != 0).any(1)
        system = np.unique(np.column_stack([powers.round(), ratios])[rows], axis=0)
        powers, ratios, keys = system[:, :-1], system[:, -1], list(columns)
        found: list[dict[Key, float]] = []
        rank = int(np.linalg.matrix_rank(powers)) if len(powers) else 0
        for chosen in islice(combinations(np.flatnonzero(powers.any(0)), rank), MAX_KEY_CHOICES):
            logs = np.linalg.lstsq(powers[:, chosen], ratios, rcond=None)[0] if chosen else np.zeros(0)
            changes = {
                keys[index][0]: _like(keys[index][1], keys[index][1] * math.exp(log))
                for index, log in zip(chosen, logs, strict=True)
                if abs(log) > 1e-9
            }
            if np.allclose(powers[:, list(chosen)] @ logs, ratios) and changes not in found:
                found.append(changes)
        return [_changed(values, each) for each in sorted(found, key=len)]
