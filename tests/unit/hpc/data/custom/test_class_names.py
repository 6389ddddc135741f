"""Parts of custom data are matched by the names of their classes and columns, and errors name the right sample."""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pytest
import torch
from devices import DEVICE
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import DataSet, build_loader
from structlearn.hpc.runtime.errors import RunError

Loaded = Callable[..., DataSet]


class Letters:
    """Samples whose input is the letter that names their class, and whose target is its position in `classes`."""

    def __init__(self, classes: str, used: str = "", shift: int = 0) -> None:
        self.classes, self.letters, self.shift = list(classes), (used or classes) * 12, shift
        self.targets = [classes.index(letter) for letter in self.letters]

    def __len__(self) -> int:
        return len(self.letters)

    def __getitem__(self, index: int) -> Any:
        return float(ord(self.letters[index])), self.targets[index] + self.shift


class Wrapper:
    def __init__(self, dataset: Any, change: Callable[[int, Any, Any], Any] = lambda _, x, y: (x, y)) -> None:
        self.dataset, self.change = dataset, change

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, index: int) -> Any:
        return self.change(index, *self.dataset[index])


def with_mapping(classes: str) -> Letters:
    found = Letters(classes)
    found.class_to_idx = {letter: i for i, letter in enumerate(classes)}  # type: ignore[attr-defined]
    found.classes = sorted(classes)
    return found


def tensors(classes: str) -> TensorDataset:
    letters = Letters(classes)
    found = TensorDataset(torch.tensor([float(ord(each)) for each in letters.letters]), torch.tensor(letters.targets))
    found.classes = list(classes)  # type: ignore[attr-defined]
    return found


def samples(dataset: DataSet) -> list[tuple[Any, Any]]:
    feed = build_loader(dataset, CustomData(name="mine:load", batch_size=1), DEVICE, seed=0, rank=0, world_size=1)
    batches = [*feed.epoch_batches(0), *feed.evaluation_batches("valid"), *feed.evaluation_batches("test")]
    return [pair for inputs, targets in batches for pair in zip(inputs.tolist(), targets.tolist(), strict=True)]


PARTS: dict[str, dict[str, Any]] = {
    "a class is missing": {"train": Letters("abc"), "test": Letters("bc")},
    "another order": {"test": Letters("cab"), "valid": Letters("ba"), "train": Letters("abc")},
    "class_to_idx": {"train": with_mapping("bca"), "test": with_mapping("cb")},
    "subsets": {"train": Subset(Letters("abc"), range(30)), "test": Subset(Subset(Letters("cb"), range(9)), [5, 2])},
    "unused classes": {"train": Letters("abcd", "acd"), "test": Letters("xdc", "dc")},
    "concatenated": {"train": ConcatDataset([Letters("bc"), Letters("ab")]), "test": Letters("ca")},
    "split after concatenation": {"train": Subset(ConcatDataset([Letters("bc"), Letters("ab")]), range(47, 5, -1))},
    "wrappers": {"train": Wrapper(Letters("abc")), "test": Wrapper(Letters("bc"))},
    "renumbered by a transform": {"train": Letters("abc"), "test": Letters("bc", shift=1)},
    "renumbered by a wrapper": {"train": Letters("abc"), "test": Wrapper(Letters("bc"), lambda _, x, y: (x, y + 1))},
    "tensors": {"train": tensors("abc"), "test": tensors("cb")},
}


@pytest.mark.parametrize("case", PARTS)
def test_every_sample_keeps_the_name_of_its_class(case: str, load_custom: Loaded) -> None:
    made = load_custom(PARTS[case])
    pairs = samples(made)
    assert [made.labels[target] for _, target in pairs] == [chr(int(value)) for (value,), _ in pairs]


def test_a_field_called_classes_holds_targets_and_not_names(load_custom: Loaded) -> None:
    class Pair(NamedTuple):
        images: torch.Tensor
        classes: torch.Tensor

    parts = {"train": tensors("abc").tensors, "test": tensors("abc")[1:]}
    plain, named = load_custom(parts), load_custom({part: Pair(*each) for part, each in parts.items()})
    assert named.labels == plain.labels == ("0", "1", "2")
    assert samples(named) == samples(plain)


def test_a_class_that_only_the_test_has_is_refused_by_name(load_custom: Loaded) -> None:
    with pytest.raises(RunError, match="of 'test' have the class 'b', which does not occur in 'train'"):
        load_custom({"train": Letters("ac"), "test": Letters("ab")})


def test_matching_keeps_the_fingerprint_of_earlier_runs(load_custom: Loaded) -> None:
    unnamed = Letters("bc")
    del unnamed.classes
    before, after = (
        load_custom({"train": Letters("abc"), "test": test}).fingerprint() for test in (unnamed, Letters("bc"))
    )
    assert before == after


def test_frames_of_the_parts_may_order_their_columns_differently(load_custom: Loaded) -> None:
    x, y = pd.DataFrame({"a": [0.5] * 20, "b": [2.0] * 20}), pd.DataFrame({"p": [1.5] * 20, "q": [7.5] * 20})
    made = load_custom({"train": (x, y), "test": (x[["b", "a"]], y[["q", "p"]])})
    assert samples(made) == [([0.5, 2.0], [1.5, 7.5])] * 40


@pytest.mark.parametrize("index", [3, 21])
@pytest.mark.parametrize("part", ["train", "test"])
@pytest.mark.parametrize(("where", "bad"), [("inputs", np.nan), ("inputs", -np.inf), ("targets", np.inf)])
def test_a_value_that_is_not_finite_is_named_by_its_sample(
    load_custom: Loaded, part: str, index: int, where: str, bad: float
) -> None:
    def changed(position: int | None) -> Wrapper:
        def change(i: int, x: float, y: int) -> Any:
            inputs, targets = (bad if (i, where) == (position, each) else 0.5 for each in ("inputs", "targets"))
            return [x, inputs], [y, targets]

        return Wrapper(Letters("abc"), change)

    parts = {name: changed(index if name == part else None) for name in ("test", "train")}
    with pytest.raises(
        RunError, match=rf"sample {index} of '{part}': its {where} have {bad} at \[1\].* this sample out"
    ):
        samples(load_custom(parts))


def test_a_sample_of_a_subset_is_also_named_by_its_index_in_the_whole(load_custom: Loaded) -> None:
    whole: Any = Wrapper(Letters("abc"), lambda i, x, y: (np.nan if i == 30 else x, y))
    with pytest.raises(RunError, match=r"sample 5 of 'train' \(index 30 in the dataset of its Subset\)"):
        load_custom(Subset(whole, range(35, 0, -1)))


@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_a_class_that_is_not_finite_is_named_by_its_sample(load_custom: Loaded, bad: float) -> None:
    targets = np.where(np.arange(30) == 17, bad, np.arange(30) % 2)
    with pytest.raises(RunError, match=f"have {bad} at .17.*leave sample 17 out"):
        load_custom((np.ones((30, 2)), targets), task="classification")
