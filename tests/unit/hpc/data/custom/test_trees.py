"""Custom data whose batches are trees, read by index."""

import random
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from devices import DEVICE, rng_state
from torch.utils.data import Subset, TensorDataset, default_collate

from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import config_to_dict, resolve_config
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.config.user_code import call_user_function
from structlearn.hpc.data import DataSet, PriorTraining, build_loader, limit_evaluation_samples, load_dataset
from structlearn.hpc.data.prior_training import PretrainedData
from structlearn.hpc.data.sample_history import SampleHistory
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.tasks.batch_tree import describe_tree

pytestmark = pytest.mark.device_ci

N = 60
X, Y = torch.arange(N * 3.0).view(N, 3), torch.arange(N) % 3
Loaded = Callable[..., DataSet]


class Samples:
    """Whatever a function gives for a number."""

    def __init__(self, one: Callable[[int], Any]) -> None:
        self.one = one

    def __len__(self) -> int:
        return N

    def __getitem__(self, number: int) -> Any:
        return self.one(number)


def loader(dataset: DataSet, batch_size: int = 8, rank: int = 0, world_size: int = 1) -> Any:
    config = CustomData(name="mine:load", batch_size=batch_size)
    return build_loader(dataset, config, DEVICE, seed=0, rank=rank, world_size=world_size)


def same(one: Any, other: Any) -> None:
    torch.testing.assert_close(one, other, rtol=0, atol=0)


@pytest.mark.parametrize(
    "made",
    [
        {"x": X, "labels": Y},
        {"train": {"x": X.double().numpy(), "labels": Y.int().numpy()}},
        {"x": X.tolist(), "labels": Y.tolist()},
        [{"x": x, "labels": y} for x, y in zip(X, Y, strict=True)],
        Samples(lambda i: {"x": X[i], "labels": i % 3}),
        Subset(Samples(lambda i: {"x": X[i], "labels": i % 3}), range(N)),  # type: ignore[arg-type]
    ],
)
def test_dicts_are_split_and_batched_like_arrays(load_custom: Loaded, made: Any) -> None:
    trees, arrays = (load_custom(each, train_size=33, validation=0.2) for each in (made, (X, Y)))
    assert (trees.task, trees.outputs, trees.input_shape) == ("classification", 3, (3,))
    assert describe_tree(trees.example_batch) == "{x: float32 (2, 3), labels: int64 (2,)}"
    assert trees.baseline_scores() == arrays.baseline_scores()
    same(
        *(
            [
                tuple(each.values()) if isinstance(each, dict) else each
                for each in loader(data, 4, 1, 2).epoch_batches(1, 1)
            ]
            for data in (trees, arrays)
        )
    )
    config = CustomData(name="mine:load")
    trees, arrays = (limit_evaluation_samples(each, config, 7, 0) for each in (trees, arrays))
    shards = [each["x"] for rank in range(3) for each in loader(trees, 4, rank, 3).evaluation_batches("valid")]
    same(torch.cat(shards), next(loader(arrays).evaluation_batches("valid"))[0])
    assert SampleHistory.from_dataset(load_custom(made)).identifies_samples


@pytest.mark.parametrize(
    ("made", "keys", "task", "outputs", "form"),
    [
        (X, {}, "custom", 0, "float32 (2, 3)"),
        (X.numpy(), {"task": "custom"}, "custom", 0, "float32 (2, 3)"),
        (TensorDataset(X), {}, "custom", 0, "(float32 (2, 3))"),
        (TensorDataset(X, X, Y), {}, "classification", 3, "(float32 (2, 3), float32 (2, 3), int64 (2,))"),
        ((X, Y + 1), {"task": "custom"}, "custom", 4, "(float32 (2, 3), int64 (2,))"),
        (({"a": X}, X / 7), {}, "regression", 3, "({a: float32 (2, 3)}, float32 (2, 3))"),
        (Samples(lambda i: ((X[i], X[i, :1]), i % 2)), {}, "classification", 2,
         "((float32 (2, 3), float32 (2, 1)), int64 (2,))"),
        ([[1, 2, 3]] * N, {}, "custom", 0, "int64 (2, 3)"),
        ({"x": X, "labels": X.long() % 5}, {}, "sequence", 5, "{x: float32 (2, 3), labels: int64 (2, 3)}"),
        ({"x": X, "label": X.view(N, 3, 1).byte() % 2}, {}, "segmentation", 2,
         "{x: float32 (2, 3), label: int64 (2, 3, 1)}"),
        ({"x": X, "labels": X.long() % 2}, {"task": "multilabel"}, "multilabel", 3,
         "{x: float32 (2, 3), labels: float32 (2, 3)}"),
        (([[7, 8]] * N, Y), {"collate": "pad"}, "classification", 3, "(int64 (2, 2), int64 (2,))"),
    ],
)  # fmt: skip
def test_task_and_outputs(load_custom: Loaded, made: Any, keys: Any, task: str, outputs: int, form: str) -> None:
    data = load_custom(made, **keys)
    assert (data.task, data.outputs, describe_tree(data.example_batch)) == (task, outputs, form)
    assert describe_tree(next(loader(data, 2).training_batches(0))) == form


@pytest.mark.parametrize("normalize", ["none", "channel"])
def test_collated_pairs_are_converted_like_arrays(load_custom: Loaded, user_module: Any, normalize: str) -> None:
    user_module.collate = default_collate
    pairs = (X.byte().view(N, 3, 1, 1), X[:, 0] / 7)
    trees, arrays = (
        load_custom(pairs, collate="mine:collate", normalize=normalize),
        load_custom(pairs, normalize=normalize),
    )
    assert (trees.input_shape, trees.outputs) == (arrays.input_shape, arrays.outputs)
    same(list(loader(trees).epoch_batches(0)), list(loader(arrays).epoch_batches(0)))


def test_text_is_tokenized_by_a_collate_function_that_may_change_its_samples(
    load_custom: Loaded, user_module: Any
) -> None:
    def collate(samples: list[dict[str, Any]]) -> Any:
        labels = [["no", "yes"].index(each.pop("label")) for each in samples]
        return {"ids": np.array([[len(each["text"])] for each in samples]), "labels": torch.tensor(labels)}

    user_module.collate = collate
    data = load_custom([{"text": "a" * i, "label": ["no", "yes"][i % 2]} for i in range(N)], collate="mine:collate")
    assert (data.task, data.outputs) == ("classification", 2)
    for batch in loader(data).epoch_batches(0):
        same(batch["ids"][:, 0] % 2, batch["labels"])


def draw() -> torch.Tensor:
    return torch.rand(1) + random.random() + np.random.rand()  # noqa: NPY002


@pytest.mark.parametrize("seeds_torch", [False, True])
def test_random_numbers_follow_from_the_position(load_custom: Loaded, user_module: Any, seeds_torch: bool) -> None:
    def sample(number: int) -> Any:
        if seeds_torch:
            torch.manual_seed(number)
        return {"fixed": torch.rand(1), "x": draw()}

    user_module.collate = lambda samples: {**default_collate(samples), "mask": draw()}
    data = load_custom(Samples(sample), collate="mine:collate")
    before = rng_state(), random.getstate()
    whole, later, other = (list(loader(data).epoch_batches(*each)) for each in ((0, 0), (0, 3), (1, 0)))
    assert all(map(torch.equal, rng_state(), before[0], strict=True))
    assert random.getstate() == before[1]
    same(whole[3:], later)
    assert len({float(each["mask"]) for each in whole + other}) == 2 * len(whole)
    halves = [next(loader(data, 4, rank, 2).epoch_batches(0))["x"] for rank in (0, 1)]
    same(torch.cat(halves), whole[0]["x"])
    fixed = {value for each in whole + other for value in each["fixed"].flatten().tolist()}
    assert (len(fixed) <= len(data.train)) == seeds_torch


def with_stored_targets(x: Any, y: Any) -> Any:
    samples: Any = Samples(lambda i: (x[i], y[i]))
    samples.targets, samples.classes = y, ["a", "b", "c"]
    return Subset(samples, range(N))


@pytest.mark.gpu
@pytest.mark.parametrize(
    ("make", "keys"),
    [
        (TensorDataset, {}),
        (TensorDataset, {"collate": "torch.utils.data:default_collate"}),
        (with_stored_targets, {}),
        (lambda x, y: Samples(lambda i: (x[i], y[i])), {}),
        (lambda x, y: [{"x": x[i], "labels": y[i]} for i in range(N)], {}),
        (lambda x, y: {"x": x, "labels": y}, {}),
    ],
    ids=["tensors", "collated", "stored targets", "pairs", "dicts", "columns"],
)
def test_samples_on_the_gpu_give_the_same_batches(load_custom: Loaded, make: Any, keys: Any) -> None:
    on_host, on_gpu = load_custom(make(X, Y), **keys), load_custom(make(X.cuda(), Y.cuda()), **keys)
    assert on_gpu.fingerprint() == on_host.fingerprint()
    same(list(loader(on_gpu).epoch_batches(0)), list(loader(on_host).epoch_batches(0)))


@pytest.mark.gpu
@pytest.mark.parametrize("is_pair", [True, False])
def test_samples_drawn_on_the_gpu_use_that_of_the_rank_and_leave_its_generator(
    load_custom: Loaded, is_pair: bool
) -> None:
    device, used = torch.device("cuda", torch.cuda.device_count() - 1), set()

    def sample(number: int) -> Any:
        x = torch.rand(3, device="cuda")
        x = x + torch.randn_like(x) + x.bernoulli()
        used.add(x.device)
        return (x, number % 3) if is_pair else {"x": x, "labels": number % 3}

    with torch.cuda.device(device):
        before = rng_state()
        config = CustomData(name="mine:load", batch_size=8)
        batches = build_loader(load_custom(Samples(sample)), config, device, seed=0, rank=0, world_size=1)
        same(list(batches.epoch_batches(0)), list(batches.epoch_batches(0)))
        same(rng_state(), before)
    assert used == {device}


def test_the_fingerprint_changes_with_a_value(load_custom: Loaded) -> None:
    changed = X.clone()
    changed[7, 1] = 0
    found = [load_custom({"x": each, "labels": Y}).fingerprint() for each in (X, X.clone(), changed)]
    assert found[0] == found[1] != found[2]


@pytest.mark.parametrize(
    ("made", "keys", "message"),
    [
        (Samples(lambda i: {"x": [1] * (1 + i)}), {}, "give them one size, or set data.collate: pad"),
        (Samples(lambda i: ("text", i % 2)), {}, "without a tensor of inputs; make tensors of the samples"),
        ({"x": X, "labels": Y[1:]}, {}, "has 60 rows in ['x'], but 59 in ['labels']"),
        ({"x": X, "labels": ["a"] * N}, {}, "the targets are text, such as 'a'; number the classes"),
        (
            {"train": {"x": X, "labels": Y}, "test": {"x": -X, "labels": Y * 0 - 1}},
            {},
            "the targets of 'test' have -1, but classes are numbered from 0",
        ),
        ({"x": X, "labels": torch.eye(4).long()[Y]}, {}, "which suit several tasks; set data.task: multilabel"),
        (
            {"x": X, "y": Y},
            {"task": "classification"},
            "needs a tensor of targets; give numbers under the key `labels`",
        ),
        ({"x": X, "labels": Y}, {"task": "sequence"}, "data.task: sequence needs a class at each position"),
        ({"train": {"x": X, "labels": Y}, "test": {"z": X, "labels": Y}}, {}, "a batch of 'test' is {z: float32"),
        ({"x": X, "z": X}, {"normalize": "channel"}, "data.normalize: it scales one tensor of inputs"),
        (Samples(lambda i: (X[i], [0.5] * (1 + i))), {"collate": "pad"}, "which a regression takes for a number"),
        (X, {"collate": "mine:lacking"}, "data.collate: mine:lacking cannot be loaded"),
        (X, {"collate": "math:sqrt"}, "data.collate fails on a batch of 'train': TypeError"),
        (Samples(lambda i: {"x": 1 / (i - N + 1)}), {}, "sample 59 of 'train' cannot be read: ZeroDivisionError"),
    ],
)
def test_what_cannot_be_used(load_custom: Loaded, made: Any, keys: Any, message: str) -> None:
    with pytest.raises(RunError, match=re.escape(message)):
        load_custom(made, **keys)


def test_hugging_face_datasets(load_custom: Loaded) -> None:
    datasets = pytest.importorskip("datasets")
    rows = {"ids": [[1] * (1 + i % 5) for i in range(600)], "label": [i % 2 for i in range(600)]}
    table = datasets.Dataset.from_dict(rows).cast_column("label", datasets.ClassLabel(names=["a", "b", "c"]))
    decoded = list[int]()

    def transform(batch: dict[str, Any]) -> dict[str, Any]:
        decoded.append(len(batch["ids"]))
        return batch

    parts = datasets.DatasetDict(train=table.with_transform(transform), validation=table.select(range(9)))
    data = load_custom(parts, collate="pad")
    assert (data.task, data.labels, len(data.valid)) == ("classification", ("a", "b", "c"), 9)
    assert np.bincount(data.test.strata).tolist() == [60, 60]  # type: ignore[union-attr, arg-type]
    probed = sum(decoded) - len(table)  # one pass hashes them, for the overlap and for the run's history
    assert probed < len(table) / 2
    decoded.clear()
    longer = datasets.concatenate_datasets([table] * 10).with_transform(transform)
    load_custom(datasets.DatasetDict(parts | {"train": longer}), collate="pad")
    assert sum(decoded) - len(longer) == probed  # the labels come from their column, which takes no other pass
    decoded.clear()
    assert len(list(loader(data).epoch_batches(0))) == 60
    assert decoded == [8] * 60
    streams = datasets.IterableDatasetDict({name: table.to_iterable_dataset() for name in ("train", "valid", "test")})
    data = load_custom(lambda: streams, collate="pad")
    assert (data.labels, len(data.test)) == (("a", "b", "c"), 600)
    assert next(loader(data).training_batches(1))["ids"].sum(1).tolist() == [1 + i % 5 for i in range(8, 16)]


@pytest.mark.parametrize(
    ("source", "value", "is_option"),
    [
        ("def load(collate=None): ...", "pad", True),
        ("def load(*, collate=True): ...", None, True),
        ("class load:\n def __init__(self, collate): ...", "a:b", True),
        ("def load(**more): return more['collate']", "pad", False),
        ("from elsewhere import load", "pad", False),
        ("def load(**more): ...", "pad", False),
        ("def load(): ...\ndef collate(samples): ...", "shadowing:collate", False),
    ],
)
def test_an_option_named_collate_stays_an_option(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, value: Any, is_option: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "shadowing.py").write_text(source)
    config = resolve_config({"data": {"name": "shadowing:load", "collate": value}})
    as_option = resolve_config({"data": {"name": "shadowing:load", "options": {"collate": value}}})
    assert (compute_run_id(config) == compute_run_id(as_option)) == is_option
    assert config_to_dict(config)["data"]["collate"] == (None if is_option else value)
    for each in (config, resolve_config({"data": {"name": "shadowing:load"}})):
        assert resolve_config(config_to_dict(each)) == each


def test_a_parameter_that_is_defined_elsewhere_does_not_lose_its_value(tmp_path, monkeypatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "reexporting.py").write_text("from defining import load")
    (tmp_path / "defining.py").write_text("def load(collate=None): return collate")
    section = {"name": "reexporting:load"}
    assert call_user_function("data", resolve_config({"data": section | {"options": {"collate": 3}}}).data, {}) == 3
    for value in ("pad", 3):
        with pytest.raises(ConfigError, match=r"data\.collate: .*data\.options"):
            call_user_function("data", resolve_config({"data": section | {"collate": value}}).data, {})


def test_a_parameter_named_collate_may_keep_its_default(load_custom: Loaded) -> None:
    assert load_custom(lambda collate=False: (X, Y)).outputs == 3  # noqa: ARG005
    with pytest.raises(ConfigError, match=r"data\.collate: got 'padd'; .*write pad, or"):
        resolve_config({"data": {"name": "math:sqrt", "collate": "padd"}})


def test_collated_pairs_are_scaled_like_those_of_pretrained_weights(load_custom: Loaded) -> None:
    earlier = load_custom((X, Y), normalize="channel")
    prior = PriorTraining(PretrainedData("run", earlier.metadata(), SampleHistory.from_dataset(earlier)))
    later = load_dataset(CustomData(name="mine:load", collate="pad"), 0, prior)
    same((later.mean, later.std), (earlier.mean, earlier.std))
