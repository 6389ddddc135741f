"""New samples for a model that was trained on trees, collated into batches of the form that it was trained on.

A run stores a collated batch, but not what its samples looked like. A collate function may need tensors where JSON has
lists, or a target that new samples lack. So the first samples are tried in a few forms, and the first one is taken
whose batch has the inputs of the stored one.
"""

import json
import zipfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice, product
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from structlearn.hpc.config.data_files.plain_text import check_text, codec_name
from structlearn.hpc.data.trees.batcher import Batcher, input_shape, with_channels_first
from structlearn.hpc.data.trees.collate import array_to_tensor, has_entries
from structlearn.hpc.data.trees.columns import Columns, is_columns
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.tasks.batch_tree import Batch, describe_tree, is_record, iter_tensors, label_key, split_batch
from structlearn.tasks.stored_batch import named_tuple
from structlearn.torch_utils.example_inputs import LABEL_KEYS

JSON_LINES: Final = (".jsonl", ".ndjson")
_Form = Callable[[Any], Any]


class _JsonLines:
    """The values in a file with one on each line, read as they are needed."""

    def __init__(self, path: Path, encoding: str) -> None:
        self._path, self._encoding = path, codec_name(encoding)
        with path.open("rb") as file:
            check_text(path, file, encoding)
        self._length = sum(1 for _ in self)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        with self._path.open(encoding=self._encoding) as file:
            for number, line in enumerate(file, 1):
                try:
                    yield from [json.loads(line)] if line.strip() else ()
                except json.JSONDecodeError as error:
                    raise ConfigError(
                        f"{self._path}: line {number} is no JSON ({error.msg}); write one sample on each line"
                    ) from None


def open_samples(given: Any, encoding: str = "utf-8", float_type: torch.dtype = torch.float32) -> Any:
    """Return samples with a length: those of a .jsonl or .npz file, the rows of columns, or a list or dataset.

    Args:
        given: the samples, or the path of their file.
        encoding: that of a .jsonl file.
        float_type: the type that columns of float64 get.

    Raises:
        ConfigError: they are none of these, or there are none.
    """
    if isinstance(given, Path):
        given = _open_file(given, encoding)
    elif hasattr(given, "columns") and hasattr(given, "iloc"):
        given = given.to_dict("records")
    if isinstance(given, Mapping) and all(isinstance(each, list) or is_columns(each) for each in given.values()):
        given = Columns(dict(given), "the input", float_type) if given else []
    elif not isinstance(given, list | _JsonLines) and is_columns(given):
        given = Columns(given, "the input", float_type)
    elif isinstance(given, Mapping) or not (isinstance(given, Iterable) or hasattr(given, "__getitem__")):
        raise ConfigError(f"the inputs are {describe_tree(given)}; give a list of samples, or a dict of arrays")
    elif not hasattr(given, "__len__"):
        if not isinstance(given, Iterator):
            raise ConfigError("the inputs are a stream, which may be endless; give a list of its samples")
        given = list(given)
    if not given:
        raise ConfigError("the inputs are none; give one or more")
    return given


def _open_file(path: Path, encoding: str) -> Any:
    advice = "give a .jsonl file with a sample on each line, or an .npz file with an array for each input"
    try:
        if path.suffix.lower() in JSON_LINES:
            return _JsonLines(path, encoding)
        if path.suffix.lower() == ".npz":
            with path.open("rb") as file, np.load(file, allow_pickle=False) as arrays:
                return dict(arrays)
    except (OSError, EOFError, TypeError, ValueError, zipfile.BadZipFile) as error:
        raise ConfigError(f"{path}: cannot be read ({getattr(error, 'strerror', None) or error}); {advice}") from None
    raise ConfigError(f"{path}: this model takes samples like those of the run's data function; {advice}")


@dataclass(frozen=True)
class SampleCollator:
    """Makes batches of new samples.

    Attributes:
        batcher: has the run's collate function, and converts nothing.
        example: a batch of the run.
        keeps_targets: whether the samples' targets are passed on. Those of renumbered classes are not the model's.
        moves_channels: given the shape of a sample's inputs, whether the model needs their channels moved.
    """

    batcher: Batcher
    example: Batch
    keeps_targets: bool
    moves_channels: Callable[[tuple[int, ...]], bool]

    def batches(self, samples: Any, batch_size: int) -> Iterator[Batch]:
        """Yield batches of the result of :func:`open_samples`. A tuple without targets has None in their place.

        Raises:
            ConfigError: the samples do not make batches like the run's.
        """
        rows = map(samples.__getitem__, range(len(samples))) if hasattr(samples, "__getitem__") else iter(samples)
        collate, start = None, 0
        while some := list(islice(rows, batch_size)):
            what = f"the batch that begins with input {start}"
            collate = collate or self._find_form(some, what)
            yield collate(some, what)
            start += len(some)

    def _find_form(self, samples: list[Any], what: str) -> Callable[[list[Any], str], Batch]:
        """Return the function that collates such samples. If there is none, raise the error of the samples as given."""
        errors = []
        placeholders = [None, *(partial(self._add_target, key) for key in LABEL_KEYS)]
        to_tensors = partial(_to_tensors, self.batcher.conversions.float_type)
        for add_target, arrange, convert in product(
            placeholders, (_unchanged, self._rearrange), (_unchanged, to_tensors, _to_lists)
        ):
            collate = partial(self._collate, (arrange, add_target or _unchanged, convert), add_target is None)
            try:
                collate(samples, what)
            except (RunError, TypeError, ValueError) as error:
                errors.append(error)
            else:
                return collate
        raise ConfigError(str(errors[0])) from errors[0]

    def _collate(self, forms: Iterable[_Form], has_targets: bool, samples: list[Any], what: str) -> Batch:
        for form in forms:
            samples = list(map(form, samples))
        batch = self.batcher.reader.call(lambda: self.batcher.make_batch(samples, 0, what))
        if self.moves_channels(input_shape(batch)):
            batch = with_channels_first(batch)
        (inputs, targets), (like_inputs, like_targets) = split_batch(batch), split_batch(self.example)
        try:
            inputs = _conform(inputs, like_inputs)
        except ValueError as error:
            raise ConfigError(
                f"{what} is {describe_tree(batch)}, but the model was trained on batches such as "
                f"{describe_tree(self.example)}: {error}; give samples like those of the run's data function"
            ) from None
        known = None
        with suppress(ValueError):  # such as class names
            known = _conform(targets, like_targets) if has_targets and self.keeps_targets else None
        if isinstance(self.example, Mapping):
            return inputs if known is None else {**inputs, label_key(self.example): known}
        if not isinstance(self.example, tuple | list):
            return inputs
        entries = (*(inputs if len(self.example) > 2 else [inputs]), known)[: len(self.example)]
        names = getattr(self.example, "_fields", None)
        return entries if names is None else named_tuple(names, entries)

    def _rearrange(self, sample: Any) -> Any:
        """Return a dict's values in their order; or a lone value under the name of the model's only input."""
        if isinstance(sample, Mapping):
            values = tuple(sample.values())
            return values[0] if len(values) == 1 else values
        names = split_batch(self.example)[0]
        return {next(iter(names)): sample} if isinstance(names, Mapping) and len(names) == 1 else sample

    def _add_target(self, key: str, sample: Any) -> Any:
        """Return a sample with a placeholder for its target. That of a sequence has the length of its first input."""
        like = split_batch(self.example)[1]
        entries = [sample] if not has_entries(sample) else list(sample)
        target: Any = 0
        if isinstance(like, Tensor) and like.dim() > 1:
            first = next(iter(sample.values())) if isinstance(sample, Mapping) else entries[0]
            by_position = any(each.shape[:2] == like.shape for each in iter_tensors(split_batch(self.example)[0]))
            target = like.new_zeros(len(first) if by_position else like.shape[1:])
        return {**sample, key: target} if isinstance(sample, Mapping) else (*entries, target)


def _unchanged(sample: Any) -> Any:
    return sample


def _to_tensors(float_type: torch.dtype, sample: Any) -> Any:
    """Convert the arrays and the lists of numbers in a sample to tensors."""
    if isinstance(sample, Mapping):
        return {key: _to_tensors(float_type, each) for key, each in sample.items()}
    if isinstance(sample, list | np.ndarray):
        with suppress(ValueError):  # entries of several sizes
            if (array := np.asarray(sample)).dtype.kind in "biuf":
                return array_to_tensor(array, float_type)
    return type(sample)(_to_tensors(float_type, each) for each in sample) if type(sample) in {tuple, list} else sample


def _to_lists(sample: Any) -> Any:
    """Convert the arrays and tensors in a sample to lists and numbers."""
    if isinstance(sample, Mapping):
        return {key: _to_lists(each) for key, each in sample.items()}
    if isinstance(sample, Tensor | np.ndarray):
        return sample.tolist()
    return tuple(map(_to_lists, sample)) if isinstance(sample, tuple) else sample


def _conform(tree: Any, like: Any) -> Any:
    """Return a tree with the keys and dtypes of another. Raises ValueError if its tensors or their axes differ."""
    if isinstance(like, Tensor):
        if not isinstance(tree, Tensor) or tree.dim() != like.dim():
            raise ValueError(f"{describe_tree(tree)} stands in the place of {describe_tree(like)}")
        if not like.is_floating_point() and not torch.equal(tree.to(like.dtype).to(tree.dtype), tree):
            raise ValueError(f"it has numbers that {str(like.dtype).removeprefix('torch.')} cannot hold")
        return tree.to(like.dtype)
    if next(iter_tensors(like), None) is None:
        return tree
    if isinstance(like, Mapping) and isinstance(tree, Mapping):
        if missing := [key for key in like if key not in tree and list(iter_tensors(like[key]))]:
            raise ValueError(f"it lacks {missing[0]!r}")
        return {key: _conform(tree[key], each) for key, each in like.items() if key in tree}
    if isinstance(like, list) and isinstance(tree, list):  # perhaps an entry for each sample
        return tree
    if isinstance(like, tuple) and isinstance(tree, tuple | list) and len(tree) == len(like):
        entries = tuple(map(_conform, tree, like, strict=False))
        return type(tree)(*entries) if hasattr(tree, "_fields") else entries
    if is_record(like) and is_record(tree):
        return tree
    raise ValueError("its structure differs")
