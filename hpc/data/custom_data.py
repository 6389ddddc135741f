"""Custom data: call the user's function (``data.name: "module:function"``), and read its result as pairs or trees.

The plain path is that of trees: samples are collated, and reach the model and the loss as they are. The keys
``convert_inputs`` and ``convert_targets`` add a layer to it. Pairs that come as two arrays become tensors, or
lazy rows if they are large and in a file.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.config.user_code import call_user_function
from structlearn.hpc.data.channels_first import choose_channels, to_channels_first
from structlearn.hpc.data.conversions import Conversions
from structlearn.hpc.data.custom.arrays import (
    Array,
    as_tokens,
    check_parts_match,
    column_names,
    is_array,
    is_array_pair,
    select_columns,
    to_array,
    to_input_tensor,
)
from structlearn.hpc.data.custom.class_names import encode_classes
from structlearn.hpc.data.custom.hdf5_gaps import check_hdf5_complete
from structlearn.hpc.data.custom.stored_arrays import convert_rows, is_stored, slow_storage_notes
from structlearn.hpc.data.custom.target_encoding import (
    SOFT_LABELS_NOTE,
    SoftLabelsError,
    TargetEncoding,
    TargetScan,
    infer_task,
    largest_token,
)
from structlearn.hpc.data.dataset import PartName, RawDataset, TensorSamples
from structlearn.hpc.data.input_conversion import describe_inputs
from structlearn.hpc.data.named_sets import are_named_sets, name_sets
from structlearn.hpc.data.prior_training import NO_PRIOR_TRAINING, PriorTraining
from structlearn.hpc.data.reading.dataset_epochs import rewind_epochs
from structlearn.hpc.data.reading.lazy_rows import Rows, map_rows, row_blocks
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.data.sample_groups import with_declared_groups
from structlearn.hpc.data.trees.columns import Columns, hold_column, is_columns
from structlearn.hpc.data.trees.pair_samples import NotAPairError
from structlearn.hpc.data.trees.plain_pairs import as_pairs, with_tensors
from structlearn.hpc.data.trees.stream import is_stream
from structlearn.hpc.data.trees.stream_split import DEFAULT_LIMITS, ReadLimits
from structlearn.hpc.data.trees.targets import TRIAL_SAMPLES
from structlearn.hpc.data.trees.tree_dataset import conversions_of, read_pairs, read_trees
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.torch_utils.seeding import seed_for

PART_NAMES: Final[Mapping[str, PartName]] = {
    "train": "train", "valid": "valid", "val": "valid", "validation": "valid", "test": "test",
}  # fmt: skip
"""The names that a function may give to the parts, mapped to the canonical ones."""
RETURN_ADVICE: Final = (
    "return (inputs, targets), an object with a length and samples by index, an IterableDataset, a dict of columns, "
    "or a dict of these with the keys train, valid and test"
)


def read_custom_data(
    config: CustomData, seed: int, prior: PriorTraining = NO_PRIOR_TRAINING, limits: ReadLimits = DEFAULT_LIMITS
) -> RawDataset:
    """Call the user's function, and return its samples.

    Args:
        config: the ``data`` section.
        seed: the master seed, which determines what the function draws from the global generators.
        prior: the model's prior training. A DataFrame with the columns used then is put into their order.
        limits: limits on reading trees and streams.

    Raises:
        ConfigError: the function cannot be called, or returns something that no model can be trained on.
    """
    parts = call_data_function(config, seed)
    name = f"data.name: {config.name}"
    if not prior.resumed:  # the checksum of the samples shows what was lost since
        for part in parts.values():
            check_hdf5_complete(part, name)
    if prior.evaluated and config.task == "auto" and config.convert_targets:
        config = replace(config, task=prior.evaluated["task"])
    source = _read_parts(config, parts, name, seed, prior, limits)
    source = with_declared_groups(source, parts["train"], config, prior)
    notes = tuple(note for note in source.notes if note != SOFT_LABELS_NOTE or config.task == "auto")
    details = {**source.details, **conversions_of(config, limits).metadata()}
    return replace(source, notes=notes + slow_storage_notes(parts)[:1], details=details)


def call_data_function(section: CustomSection, seed: int) -> dict[PartName, Any]:
    """Call the user's function with seeded generators, and return its result for each part. Raises ConfigError."""
    with seeded_global_rngs(seed_for(seed, "data")):
        result = call_user_function("data", section, {})
    parts = _named_parts(result, f"data.name: {section.name}")
    for part in parts.values():
        rewind_epochs(part)
    return parts


def _read_parts(
    config: CustomData, parts: Mapping[PartName, Any], name: str, seed: int, prior: PriorTraining, limits: ReadLimits
) -> RawDataset:
    as_given = config.collate is not None or bool(config.collate_functions) or config.task == "custom"
    as_given |= "pad" in {config.valid_collate, config.test_collate}
    may_be_pairs = not as_given and not any(_holds_trees(each, config) for each in parts.values())
    open_part = partial(tree_dataset, name=name, float_type=conversions_of(config, limits).float_type)
    if may_be_pairs:
        arrays = [part for part in parts if isinstance(pair_or_dataset(parts[part], f"{name} returned", part), tuple)]
        with suppress(NotAPairError, SoftLabelsError):
            if len(arrays) == len(parts):
                return read_arrays(config, parts, name, seed, prior, limits)
            if config.convert_targets:
                by_index = {part: open_part(parts[part], part=part) for part in arrays if is_array_pair(parts[part])}
                with seeded_global_rngs(0):
                    return read_pairs(config, {**parts, **by_index}, name, seed, prior, limits)
    datasets = {part: open_part(each, part=part) for part, each in parts.items()}
    source = read_trees(config, datasets, name, seed, prior, limits)
    return as_pairs(source) if may_be_pairs and not config.convert_targets else source


def _named_parts(result: Any, name: str) -> dict[PartName, Any]:
    """Return the function's result as a dict with canonical part names. Each named test set is a part."""
    if result is None:
        raise ConfigError(f"{name} returned nothing (None); {RETURN_ADVICE}")
    if not isinstance(result, Mapping) or (PART_NAMES.keys().isdisjoint(result) and _is_table(result)):
        return {"train": result}
    if unknown := [key for key in result if key not in PART_NAMES]:
        raise ConfigError(
            f"{name} returned a dict with the key {unknown[0]!r}; its keys may be {', '.join(PART_NAMES)}"
        )
    parts = {PART_NAMES[key]: part for key, part in result.items() if part is not None}
    if len(parts) < sum(part is not None for part in result.values()):
        raise ConfigError(f"{name} returned two parts for validation ({', '.join(result)}); leave one out")
    if "train" not in parts:
        raise ConfigError(f"{name} returned no samples to train on; {RETURN_ADVICE}")
    if are_named_sets(parts.get("test"), parts["train"]):
        parts |= name_sets(parts.pop("test"), name)
    return parts


def _is_table(result: Mapping[Any, Any]) -> bool:
    """Return whether a dict holds columns, and not parts under wrong names."""
    return is_columns(result) and any(map(is_array, result.values()))


def _holds_trees(result: Any, config: CustomData) -> bool:
    """Return whether a part is known not to hold (input, target) pairs by index, before a sample is read.

    A lone numpy array and the four arrays of ``train_test_split`` are more likely mistakes, unless a task is given.
    """
    if isinstance(result, TensorDataset):
        return len(result.tensors) != 2
    if isinstance(result, tuple) and len(result) == 4 and config.task == "auto":
        return False
    columns = isinstance(result, Tensor | Mapping | tuple | list) and is_columns(result)
    return (columns and not is_array_pair(result)) or is_stream(result)


def tree_dataset(result: Any, name: str, part: PartName, float_type: torch.dtype = torch.float32) -> Any:
    """Return a part as a stream or as a map-style dataset. Raises ConfigError for anything else."""
    if is_stream(result):
        return result
    if type(result) is TensorDataset or is_array_pair(result):
        result = tuple(getattr(result, "tensors", result))
    if is_columns(result) and not isinstance(result, list):
        result = Columns(result, f"{name}: the part {part!r}", float_type)
    elif not isinstance(result, list | TensorDataset):
        return pair_or_dataset(result, f"{name} returned", part)
    if not len(result):
        raise ConfigError(f"{name} returned no samples for {part!r}; give some, or leave it out")
    return result


def read_arrays(
    config: CustomData, parts: Mapping[PartName, Any], name: str, seed: int, prior: PriorTraining, limits: ReadLimits
) -> RawDataset:
    """Return the samples of parts that are an array of inputs and one of targets each.

    Raises:
        NotAPairError: an array that is not converted is no plain tensor.
    """
    pairs = {part: pair_or_dataset(given, f"{name} returned", part) for part, given in parts.items()}
    order, order_notes = _inherited_order(column_names(pairs["train"][0]), prior.pretrained_metadata)
    conversions = conversions_of(config, limits)
    found, targets, details = _convert_arrays(pairs, name, prior.evaluated or {"input_names": order}, conversions)
    channels = choose_channels(found["train"].shape[1:], config.move_channels, prior.evaluated)
    if channels.moves:
        found = {part: map_rows(to_channels_first, inputs) for part, inputs in found.items()}
    if config.convert_targets:
        source = _encode_arrays(config, parts, found, targets, name, details, prior, limits)
    else:
        tensors = {part: (found[part], targets[part]) for part in parts}
        columns = {part: Columns(pair, name, conversions.float_type) for part, pair in tensors.items()}
        source = with_tensors(
            read_trees(replace(config, move_channels=False), columns, name, seed, prior, limits), tensors
        )
    return channels.recorded_in(
        replace(source, notes=source.notes + order_notes, details={**details, **source.details})
    )


def _encode_arrays(
    config: CustomData,
    parts: Mapping[PartName, Any],
    found: Mapping[PartName, Rows],
    targets: Mapping[PartName, Array],
    name: str,
    details: Mapping[str, Any],
    prior: PriorTraining,
    limits: ReadLimits,
) -> RawDataset:
    """Return the samples with the inputs `found`, and with the targets as the built-in loss takes them."""
    task = config.task
    if task == "auto":
        task = infer_task([targets["train"]], as_tokens(found["train"]), f"the targets of {config.name}")
    encoding = TargetEncoding(task, is_strict=True, input_axes=max(2, found["train"].ndim))
    what = {part: f"{name}: the targets of {part!r}" for part in parts}
    encoded: Mapping[PartName, Rows]
    if task == "classification":
        targets = {part: encoding.check(given, what[part]) for part, given in targets.items()}
        token = largest_token(as_tokens(found["train"][:TRIAL_SAMPLES]))
        encoding, encoded = encode_classes(
            encoding, parts, targets, name, prior, config, sizes_model=limits.sizes_model, largest_token=token
        )
    else:
        scans = {part: _scan_targets(encoding, targets[part], found[part], what[part]) for part in parts}
        sizes = {part: encoding.check(targets[part][:1], what[part]).shape[1:] for part in parts}
        for part, size in sizes.items():
            has_same_inputs = found[part].shape[1:] == found["train"].shape[1:]
            if task == "segmentation" and size != sizes["train"] and has_same_inputs:
                raise ConfigError(
                    f"{name} returned masks of {size} for {part!r}, but {sizes['train']} for 'train'; make them alike"
                )
        names = tuple(details.get("target_names", ())) if task == "multilabel" else ()
        encoding = encoding.fit(scans, names, name, prior)
        encoded = {part: convert_rows(targets[part], partial(_encode_targets, encoding), what[part]) for part in parts}
    samples = {part: TensorSamples(found[part], encoded[part]) for part in found}
    source = RawDataset(samples["train"], None, None, encoding.labels, task, encoding.notes, encoding.details)
    return source.with_parts(samples)


def _scan_targets(encoding: TargetEncoding, targets: Array, inputs: Rows, what: str) -> TargetScan:
    """Check and summarize the targets of a part. Stored floats are checked later, when the fingerprint reads them."""
    blocks: Iterable[Array] = [targets]
    if is_stored(targets):
        blocks = [targets[:1]] if encoding.task in {"regression", "multilabel"} else row_blocks(targets)
    scan = TargetScan.join([replace(encoding.scan(encoding.check(block, what)), masks=()) for block in blocks])
    return replace(scan, largest_token=largest_token(as_tokens(inputs)), samples=len(targets))


def _encode_targets(encoding: TargetEncoding, targets: Array, what: str, *, single: bool = False) -> Tensor:
    return encoding.encode(encoding.check(targets, what, single=single), what)


def _inherited_order(names: list[str], metadata: Mapping[str, Any]) -> tuple[list[str], tuple[str, ...]]:
    """Return the input columns in the order that pretrained weights expect, and a note if the order changes."""
    before = list(metadata.get("input_names") or metadata.get("columns", ()))
    if names == before or len(names) != len(before):
        return names, ()
    if set(names) == set(before):
        return before, (f"model.weights: the columns are put in the order of its training, {before[0]!r} first",)
    new, old = next(pair for pair in zip(names, before, strict=True) if pair[0] != pair[1])
    return names, (f"model.weights: has other columns, which are matched by position ({new!r} for {old!r})",)


def _convert_arrays(
    pairs: Mapping[PartName, tuple[Any, Any]], name: str, metadata: Mapping[str, Any], conversions: Conversions
) -> tuple[dict[PartName, Rows], dict[PartName, Any], dict[str, Any]]:
    """Return inputs, targets and their metadata. DataFrames get the column order that was used in training."""
    input_names = metadata.get("input_names") or column_names(pairs["train"][0])
    target_names = metadata.get("target_names") or column_names(pairs["train"][1])
    found, targets = dict[PartName, Rows](), dict[PartName, Any]()
    for part, (given, wanted) in pairs.items():
        of_inputs, of_targets = (f"{name}: the {kind} of {part!r}" for kind in ("inputs", "targets"))
        inputs = select_columns(given, input_names, of_inputs)
        if conversions.inputs:
            found[part] = convert_rows(inputs, to_input_tensor, of_inputs)
        else:
            found[part] = _plain_rows(inputs, of_inputs, conversions)
        if not conversions.targets:
            targets[part] = _plain_rows(select_columns(wanted, target_names, of_targets), of_targets, conversions)
        elif is_stored(wanted):
            targets[part] = wanted.numpy() if isinstance(wanted, Tensor) else wanted
        else:
            targets[part] = to_array(select_columns(wanted, target_names, of_targets), of_targets)
    _check_arrays(found, targets, name)
    names = {key: each for key, each in (("input_names", input_names), ("target_names", target_names)) if each}
    return found, targets, names | describe_inputs(found["train"])


def _plain_rows(values: Any, what: str, conversions: Conversions) -> Rows:
    """Return an array as the plain path would batch it. Raises NotAPairError unless that gives one ordinary tensor."""
    rows = hold_column(values, what, conversions)
    if rows is None:
        raise NotAPairError(f"{what} are not one tensor of numbers")
    return rows


def pair_or_dataset(result: Any, returned: str, part: PartName) -> Any:
    """Return a part as a pair of arrays or as a map-style dataset. Raises ConfigError for anything else."""
    if isinstance(result, TensorDataset) and len(result.tensors) == 2:
        return result.tensors[0], result.tensors[1]
    if is_array_pair(result):
        return result[0], result[1]
    by_index = hasattr(result, "__len__") and hasattr(result, "__getitem__")
    if not by_index or isinstance(result, tuple | str | bytes | Mapping) or is_array(result):
        length = f" of {len(result)}" if isinstance(result, tuple) else ""
        hint = "; for samples without targets set data.task: custom" if is_array(result) else ""
        if isinstance(result, DataLoader):
            hint = (
                "; the run makes the batches, so return the loader's dataset, and name its collate_fn in data.collate"
            )
        elif isinstance(result, Iterator):
            hint = "; an iterator cannot start again, so yield the samples from an IterableDataset's __iter__"
        raise ConfigError(f"{returned} {type(result).__name__}{length} for {part!r}; {RETURN_ADVICE}{hint}")
    if not len(result):
        raise ConfigError(f"{returned} no samples for {part!r}; give some, or leave it out")
    return result


def _check_arrays(found: Mapping[PartName, Rows], targets: Mapping[PartName, Any], name: str) -> None:
    """Check that parts have samples, as many targets as inputs, and inputs with the same axes and type."""
    for part, values in found.items():
        if len(values) != len(targets[part]):
            raise ConfigError(
                f"{name} returned {len(values)} inputs, but {len(targets[part])} targets, for {part!r}; give one "
                f"target for each input"
            )
        if not values.shape.numel() or 0 in targets[part].shape:
            raise ConfigError(
                f"{name} returned no samples for {part!r} {tuple(values.shape)}; give some, or leave it out"
            )
    check_parts_match(found, name)
