"""Samples that a function of the user's own returns: every form that it may have, and every refusal."""

import random
import re
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch

from structlearn.hpc.data import DataSet
from structlearn.hpc.runtime.errors import ConfigError

N = 40
ROWS = np.linspace(0, 1, 3 * N).reshape(N, 3)
IMAGES = (np.arange(N * 2 * 4 * 5) % 251).astype(np.uint8).reshape(N, 2, 4, 5)
CLASSES = np.arange(N) % 4
TOKENS = np.random.default_rng(0).integers(11, size=(N, 6))

Loaded = Callable[..., DataSet]


@pytest.mark.parametrize(
    ("x", "y", "task", "shape", "outputs", "kinds"),
    [
        (ROWS, CLASSES, "classification", (3,), 4, "float32 int64"),
        (torch.tensor(ROWS), torch.tensor(CLASSES), "classification", (3,), 4, "float32 int64"),
        (ROWS.tolist(), CLASSES.tolist(), "classification", (3,), 4, "float32 int64"),
        (IMAGES, CLASSES[:, None], "classification", (2, 4, 5), 4, "uint8 int64"),
        (ROWS.astype(">f4")[::-1], CLASSES.astype(np.uint16), "classification", (3,), 4, "float32 int64"),
        (ROWS[:, 0], CLASSES > 1, "classification", (1,), 2, "float32 int64"),
        (IMAGES.astype(np.uint16), np.array(list("ab"))[CLASSES % 2], "classification", (2, 4, 5), 2, "float32 int64"),
        (ROWS, np.array(["b", "a"], object)[CLASSES % 2], "classification", (3,), 2, "float32 int64"),
        (TOKENS, CLASSES, "classification", (6,), 4, "int64 int64"),
        (ROWS, ROWS[:, 0], "regression", (3,), 1, "float32 float32"),
        (ROWS, ROWS.astype(np.float16), "regression", (3,), 3, "float32 float32"),
        (torch.tensor(ROWS).bfloat16(), IMAGES / 7, "regression", (3,), 5, "float32 float32"),
        (TOKENS.astype(np.int32), TOKENS, "sequence", (6,), 11, "int64 int64"),
    ],
)
def test_what_the_types_say(
    load_custom: Loaded, x: Any, y: Any, task: str, shape: Any, outputs: int, kinds: str
) -> None:
    made = load_custom((x, y))
    assert (made.task, made.input_shape, made.outputs) == (task, shape, outputs)
    assert [str(each.dtype)[6:] for each in (made.train.inputs, made.train.targets)] == kinds.split()
    assert (len(made.train), len(made.valid), len(made.test)) == (29, 3, 8)
    assert made.metadata()["input_type"] == ("int64" if kinds.startswith("int64") else "float32")
    assert made.train.targets.dim() == {"classification": 1, "sequence": 2, "regression": max(2, np.ndim(y))}[task]


def test_values_stay_as_they_are_unless_asked(load_custom: Loaded) -> None:
    plain, pixels = load_custom((IMAGES / 1.0, CLASSES)), load_custom((IMAGES, CLASSES))
    assert (plain.mean.item(), plain.std.item(), pixels.mean.item(), pixels.std.item()) == (0, 1, 0, 255)
    scaled = load_custom((IMAGES, CLASSES), normalize="channel")
    exact = scaled.train.inputs.double()
    assert scaled.mean.shape == (2, 1, 1)
    assert scaled.mean.flatten().tolist() == pytest.approx(exact.mean((0, 2, 3)).tolist())
    floats = load_custom((IMAGES / 1.0, CLASSES), normalize="channel")
    torch.testing.assert_close((floats.mean, floats.std), (scaled.mean, scaled.std))
    assert load_custom((ROWS, CLASSES), normalize="channel").mean.shape == (3,)
    assert load_custom((IMAGES[:, 0], CLASSES), normalize="channel").std.shape == (1, 1)
    assert load_custom((TOKENS, TOKENS), normalize="channel").std.item() == 1


def test_classes_are_numbered_in_order_and_keep_their_names(load_custom: Loaded) -> None:
    made = load_custom({"train": (ROWS, [30, -1, 7, 7] * 10), "test": (ROWS[:2], [7.0, 30.0])}, task="classification")
    assert made.labels == ("-1", "7", "30")
    assert made.test.targets.tolist() == [1, 2]


@pytest.mark.parametrize("name", ["valid", "val", "validation"])
def test_parts_of_its_own(load_custom: Loaded, name: str) -> None:
    parts = {"train": (ROWS, CLASSES), name: (ROWS[:9] + 0.5, CLASSES[:9]), "test": None}
    made = load_custom(parts, test=0.1)
    assert (len(made.train), len(made.valid), len(made.test)) == (36, 9, 4)
    assert len(load_custom(parts, validation=0.0).valid) == 0


def test_whole_numbers_may_be_quantities(load_custom: Loaded) -> None:
    for y in (np.arange(N), CLASSES / 1.0, np.eye(4)[CLASSES], np.eye(4, dtype=int)[CLASSES]):
        with pytest.raises(
            ConfigError, match=r"data.task: the targets of mine:load are whole numbers .* or regression"
        ):
            load_custom((ROWS, y))
        assert load_custom((ROWS, y), task="regression").train.targets.dtype == torch.float32
    assert load_custom((ROWS, CLASSES / 1.0), task="classification").labels == tuple("0123")


def test_random_numbers_follow_from_the_seed_of_the_run(load_custom: Loaded) -> None:
    def drawn() -> Any:
        return np.random.rand(N, 1) + random.random() + torch.rand(N, 1).numpy(), CLASSES  # noqa: NPY002

    torch.manual_seed(1)
    random.seed(1)
    expected = random.random(), torch.rand(1)
    torch.manual_seed(1)
    random.seed(1)
    assert load_custom(drawn).fingerprint() == load_custom(drawn).fingerprint()
    assert (random.random(), torch.rand(1)) == expected, "the generators themselves go on as before"


def test_options_reach_the_function(load_custom: Loaded) -> None:
    made = load_custom(lambda rows, by: (ROWS[:rows] * by, CLASSES[:rows]), options={"rows": 20, "by": 5})
    assert len(made.train) + len(made.valid) + len(made.test) == 20


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (
            lambda test: test,
            {},
            r"data.test: this key is the run's, but mine:load has a parameter .* data.options: {test",
        ),
        (lambda rows: rows, {}, r"mine:load refused its arguments \[\]: .*'rows'$"),
        (
            lambda: np.ones(3).reshape(2),
            {},
            r"mine:load failed with its arguments \[\]: cannot reshape .* \(test_user_function.py, line \d+: .*reshape",
        ),
    ],
)
def test_functions_that_cannot_be_called(load_custom: Loaded, function: Any, options: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_custom(function, options=options)
    assert len(load_custom(lambda test: (ROWS[:test], CLASSES[:test]), options={"test": 20}, test=0.5).test) == 10


RAGGED = np.empty(2, object)
RAGGED[:] = [np.ones((3, 2)), np.ones((3, 4))]
HOLED = ROWS.copy()
HOLED[5, 1] = np.nan


@pytest.mark.parametrize(
    ("made", "message"),
    [
        (None, "returned nothing (None); return (inputs, targets), an object"),
        (ROWS, "returned ndarray for 'train'; return (inputs, targets)"),
        ((ROWS, ROWS, CLASSES, CLASSES), "returned tuple of 4 for 'train'"),
        (
            {"train": (ROWS, CLASSES), "dev": 1},
            "a dict with the key 'dev'; its keys may be train, valid, val, validation",
        ),
        ({"test": (ROWS, CLASSES)}, "returned no samples to train on"),
        ({"train": (ROWS, CLASSES), "val": (ROWS, CLASSES), "valid": (ROWS, CLASSES)}, "two parts for validation"),
        ((ROWS, CLASSES[1:]), "returned 40 inputs, but 39 targets, for 'train'"),
        ((ROWS[:0], CLASSES[:0]), "returned no samples for 'train' (0, 3)"),
        ({"train": (ROWS, CLASSES), "test": (ROWS[:0], CLASSES[:0])}, "returned no samples for 'test'"),
        ({"train": (ROWS, CLASSES), "test": (ROWS[:, None], CLASSES)}, "(1, 3) for 'test', but float32 (3,) for"),
        ({"train": (IMAGES, CLASSES), "test": (IMAGES / 255, CLASSES)}, "float32 (2, 4, 5) for 'test', but uint8"),
        ((HOLED, CLASSES), "the inputs of 'train' have nan at [5, 1], but finite float32 numbers are needed"),
        ((ROWS, HOLED[:, 1]), "the targets of 'train' have nan at [5]"),
        ((RAGGED, [0, 1]), "the inputs of 'train' have samples of different sizes, such as (3, 2) and (3, 4)"),
        (([[1.0], [1.0, 2.0]], [0, 1]), "the inputs of 'train' have samples of different sizes"),
        ((np.array([{}, 3]), [0, 1]), "the inputs of 'train' are an array of Python objects, such as dict"),
        ((ROWS * 1j, CLASSES), "the inputs of 'train' are of type complex128"),
        ((np.array("a"), CLASSES), "but an array of numbers is needed, with a row for each sample"),
        ((np.array(list("ab") * 20), CLASSES), "the inputs of 'train' are text"),
        ((ROWS, CLASSES * 0), "the targets of 'train' are 0 for every sample; give two classes or more"),
        ({"train": (ROWS, CLASSES), "test": (ROWS, CLASSES + 1)}, "of 'test' have the class '4', which does not occur"),
        ({"train": (ROWS, CLASSES), "test": (ROWS, CLASSES.astype(str))}, "are <U21, but those of 'train' int64"),
    ],
)
def test_what_no_network_can_be_trained_on(load_custom: Loaded, made: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=f"^data.name: mine:load.*{re.escape(message)}"):
        load_custom(made)


@pytest.mark.parametrize(
    ("task", "y", "message"),
    [
        ("classification", ROWS[:, 0], "have 0.025210084033613446, which is no class"),
        (
            "classification",
            np.eye(4)[CLASSES],
            "are (40, 4), but a classification has one class for each sample, (40,)",
        ),
        ("sequence", CLASSES, "are int64 (40,), but a sequence has whole numbers (samples, positions)"),
        ("sequence", TOKENS - 1, "have -1, but the classes of a sequence are numbers from 0 on"),
        ("regression", CLASSES.astype(str), "are text, but a regression needs numbers"),
    ],
)
def test_targets_of_another_task(load_custom: Loaded, task: str, y: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(f"the targets of 'train' {message}")):
        load_custom((ROWS, y), task=task)
