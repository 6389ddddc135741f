"""Custom data: call the user's function (``data.name: "module:function"``) and validate what it returns."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, Final

from torch import Tensor
from torch.utils.data import TensorDataset

from structlearn.hpc.config.data import CustomData
from structlearn.hpc.data.arrays import Array, array, check_alike, column_names, inputs, is_array, select_columns
from structlearn.hpc.data.chance import seeded
from structlearn.hpc.data.class_names import encode_classes
from structlearn.hpc.data.dataset import Part, PartName, Source
from structlearn.hpc.data.input_types import describe_inputs
from structlearn.hpc.data.objects import ByIndex
from structlearn.hpc.data.objects import read as read_objects
from structlearn.hpc.data.targets import encode, task_of
from structlearn.hpc.errors import ConfigError
from structlearn.hpc.own import call
from structlearn.seeding import seed_for

NAMES: Final[Mapping[str, PartName]] = {
    "train": "train", "valid": "valid", "val": "valid", "validation": "valid", "test": "test",
}  # fmt: skip
"""The names that a function may give to the parts, mapped to the canonical ones."""
FORMS: Final = (
    "return (inputs, targets), an object with a length and samples by index, or a dict of these with the keys train, "
    "valid and test"
)


def read(
    config: CustomData,
    seed: int,
    known: Collection[str] = (),
    *,
    about: Mapping[str, Any] | None = None,
    earlier: Mapping[str, Any] | None = None,
) -> Source:
    """Call the user's function, and return its samples.

    Args:
        config: the section ``data``.
        seed: the master seed; numbers that the function draws from global generators follow from it.
        known: the classes of a run that has begun.
        about: facts about the data that a model was trained on, if the samples are to be scored by it.
        earlier: the same for the weights that a run starts from: a data frame of their columns gets their order.

    Raises:
        ConfigError: the function cannot be called, or returns what no network can be trained on.
    """
    with seeded(seed_for(seed, "data")):
        made = call("data", config, {})
    name = f"data.name: {config.name}"
    if about:
        config, known = replace(config, task=about["task"]) if config.task == "auto" else config, about["labels"]
    parts = _parts(made, name)
    forms = {part: _form(each, f"{name} returned", part) for part, each in parts.items()}
    pairs = {part: each for part, each in forms.items() if isinstance(each, tuple)}
    objects = {part: each for part, each in forms.items() if not isinstance(each, tuple)}
    if pairs and objects:
        raise ConfigError(
            f"{name} returned arrays for {next(iter(pairs))!r}, but an object for {next(iter(objects))!r}; {FORMS}"
        )
    if not pairs:
        return read_objects(config, objects, name, seed, known, scoring=bool(about))
    order, order_notes = _inherited_order(column_names(pairs["train"][0]), earlier or {})
    found, targets, details = _arrays(pairs, name, about or {"input_names": order})
    task = task_of(config.task, targets["train"], found["train"], f"the targets of {config.name}")
    if task == "classification":
        (encoded, labels), notes = encode_classes(parts, targets, name, known, scoring=bool(about))
    else:
        (encoded, labels), notes = encode(task, targets, found, name, known), ()
    samples = {part: Part(found[part], encoded[part]) for part in found}
    return Source(
        samples["train"], samples.get("valid"), samples.get("test"), labels, task, notes + order_notes, details
    )


def _inherited_order(names: list[str], earlier: Mapping[str, Any]) -> tuple[list[str], tuple[str, ...]]:
    """Return the input columns in the order that pretrained weights expect, and a note if the order changes."""
    before = list(earlier.get("input_names") or earlier.get("columns", ()))
    if names == before or len(names) != len(before):
        return names, ()
    if set(names) == set(before):
        return before, (f"model.weights: the columns are put in the order of its training, {before[0]!r} first",)
    new, old = next(pair for pair in zip(names, before, strict=True) if pair[0] != pair[1])
    return names, (f"model.weights: has other columns, which are matched by position ({new!r} for {old!r})",)


def _arrays(
    pairs: Mapping[PartName, tuple[Any, Any]], name: str, about: Mapping[str, Any]
) -> tuple[dict[PartName, Tensor], dict[PartName, Array], dict[str, Any]]:
    """Return inputs, targets and their metadata. DataFrames get the column order that was used in training."""
    input_names = about.get("input_names") or column_names(pairs["train"][0])
    target_names = about.get("target_names") or column_names(pairs["train"][1])
    found, targets = {}, {}
    for part, (given, wanted) in pairs.items():
        of_inputs, of_targets = (f"{name}: the {kind} of {part!r}" for kind in ("inputs", "targets"))
        found[part] = inputs(select_columns(given, input_names, of_inputs), of_inputs)
        targets[part] = array(select_columns(wanted, target_names, of_targets), of_targets)
    _check(found, targets, name)
    names = {key: each for key, each in (("input_names", input_names), ("target_names", target_names)) if each}
    return found, targets, names | describe_inputs(found["train"])


def _parts(made: Any, name: str) -> dict[PartName, Any]:
    """Return the function's result as a dict with canonical part names."""
    if made is None:
        raise ConfigError(f"{name} returned nothing (None); {FORMS}")
    if not isinstance(made, Mapping):
        return {"train": made}
    if unknown := [key for key in made if key not in NAMES]:
        raise ConfigError(f"{name} returned a dict with the key {unknown[0]!r}; its keys may be {', '.join(NAMES)}")
    parts = {NAMES[key]: part for key, part in made.items() if part is not None}
    if len(parts) < sum(part is not None for part in made.values()):
        raise ConfigError(f"{name} returned two parts for validation ({', '.join(made)}); leave one out")
    if "train" not in parts:
        raise ConfigError(f"{name} returned no samples to train on; {FORMS}")
    return parts


def _form(made: Any, returned: str, part: PartName) -> tuple[Any, Any] | ByIndex:
    """Return a part as a pair of arrays or as a map-style dataset. Raises ConfigError for anything else."""
    if isinstance(made, TensorDataset) and len(made.tensors) == 2:
        return made.tensors[0], made.tensors[1]
    if isinstance(made, tuple | list) and len(made) == 2 and all(map(is_array, made)):
        return made[0], made[1]
    by_index = hasattr(made, "__len__") and hasattr(made, "__getitem__")
    if not by_index or isinstance(made, tuple | str | bytes | Mapping) or is_array(made):
        length = f" of {len(made)}" if isinstance(made, tuple) else ""
        raise ConfigError(f"{returned} {type(made).__name__}{length} for {part!r}; {FORMS}")
    if not len(made):
        raise ConfigError(f"{returned} no samples for {part!r}; give some, or leave it out")
    found: ByIndex = made
    return found


def _check(found: Mapping[PartName, Tensor], targets: Mapping[PartName, Array], name: str) -> None:
    """Check that parts have samples, as many targets as inputs, and samples of one shape and type."""
    for part, values in found.items():
        if len(values) != len(targets[part]):
            raise ConfigError(
                f"{name} returned {len(values)} inputs, but {len(targets[part])} targets, for {part!r}; give one "
                f"target for each input"
            )
        if not values.numel() or not targets[part].size:
            raise ConfigError(
                f"{name} returned no samples for {part!r} {tuple(values.shape)}; give some, or leave it out"
            )
    check_alike(found, name)
