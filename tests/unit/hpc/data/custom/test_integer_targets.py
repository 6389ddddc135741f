"""Whole numbers as targets are read alike, whatever the form of the samples."""

import pytest
import torch
from devices import DEVICE
from torch.utils.data import IterableDataset, TensorDataset

from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import PriorTraining, ReadLimits, build_loader, load_dataset, read_dataset
from structlearn.hpc.methods.build_model import is_sized_by_data
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.tasks.batch_tree import iter_tensors, split_batch

N = 200
ROWS = torch.arange(N)
X = ROWS[:, None].float()
PRICES = 30_000 + 37 * ROWS
IDS = torch.tensor([3, 17, 1000])[ROWS % 3]


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples)


def dicts(targets):
    return [{"x": x, "labels": int(y)} for x, y in zip(X, targets, strict=True)]


FORMS = {
    "arrays": lambda targets: (X, targets),
    "pairs": lambda targets: list(zip(X, targets, strict=True)),
    "dicts": dicts,
    "columns": lambda targets: {"x": X, "labels": targets[:, None]},
    "tuples": lambda targets: TensorDataset(X, X, targets),
    "stream of pairs": lambda targets: Stream(list(zip(X, targets, strict=True))),
    "stream of dicts": lambda targets: Stream(dicts(targets)),
    "Hugging Face": lambda targets: pytest.importorskip("datasets").Dataset.from_dict({"x": X, "label": targets}),
}


@pytest.mark.parametrize("form", FORMS)
def test_prices_and_changes_need_a_task(load_custom, form):
    for targets in (PRICES, ROWS * 3 - 250):
        with pytest.raises(ConfigError, match=r"may be classes or quantities; set data\.task"):
            load_custom(FORMS[form](targets))
        assert load_custom(FORMS[form](targets), task="regression").outputs == 1


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("values", [[3, 17, 1000], [-1, 1], [1, 2, 3], list(range(1990, 2020))], ids=len)
def test_each_distinct_number_is_one_class(load_custom, form, values):
    targets = torch.tensor(values)[ROWS % len(values)]
    are_years = values[0] == 1990
    if are_years:
        with pytest.raises(ConfigError, match=r"set data\.task"):
            load_custom(FORMS[form](targets))
    dataset = load_custom(FORMS[form](targets), task="classification" if are_years else "auto")
    assert dataset.labels == tuple(map(str, values))
    loader = build_loader(dataset, CustomData(name="mine:load"), DEVICE, seed=0, rank=0, world_size=1)
    for batch in (next(loader.training_batches(0)), next(loader.evaluation_batches("test"))):
        rows, classes = next(iter_tensors(batch))[:, 0].long(), split_batch(batch)[1]
        assert torch.equal(torch.tensor(values)[classes.cpu()], targets[rows.cpu()])


def test_declared_classes_tokens_and_numbered_classes_keep_their_numbers(load_custom):
    declared = type("Declared", (list,), {"classes": range(1001)})(dicts(IDS))
    assert load_custom(declared).outputs == 1001
    assert load_custom({"ids": PRICES[:, None].repeat(1, 4), "labels": PRICES}).outputs == PRICES.max() + 1
    assert load_custom(dicts(ROWS)).outputs == N
    next_tokens = torch.cat([torch.zeros(140, dtype=torch.int64), 1 + ROWS[:60] % 30])
    assert load_custom(((ROWS[:, None] + ROWS[:4]) % 31, next_tokens)).outputs == 31


def test_a_model_with_outputs_of_its_own_gets_the_targets_as_they_are(user_module):
    user_module.load, user_module.fixed, user_module.sized = (
        lambda: dicts(PRICES),
        lambda **_: None,
        lambda outputs: outputs,
    )
    models = [resolve_config({"model": {"name": name}}).model for name in ("mine:fixed", "mine:sized", "mlp")]
    assert list(map(is_sized_by_data, models)) == [False, True, True]
    dataset = load_dataset(CustomData(name="mine:load"), 0, limits=ReadLimits(sizes_model=False))
    assert dataset.notes == ()
    assert dataset.example_batch["labels"].min() >= 30_000


def test_a_trained_model_keeps_its_classes_on_other_data(load_custom, user_module):
    trained, config = load_custom(dicts(IDS)), CustomData(name="mine:load")
    again = load_dataset(config, 0, PriorTraining(resumed=True, classes=trained.labels))
    assert again.fingerprint() == trained.fingerprint()
    user_module.load = lambda: dicts(IDS.clamp(min=17))
    other = read_dataset(config, 0, PriorTraining.for_evaluation(trained.metadata()))
    assert (other.labels, other.train.strata[:3].tolist()) == (trained.labels, [1, 1, 2])
    user_module.load = lambda: dicts(IDS + 1)
    with pytest.raises(ConfigError, match="have 4, which is none of the model's 3 classes"):
        read_dataset(config, 0, PriorTraining.for_evaluation(trained.metadata()))


@pytest.mark.parametrize("form", ["dicts", "columns", "tuples", "stream of dicts"])
@pytest.mark.parametrize("targets", [2 + 5 * ROWS, 5000 + ROWS, 5000 + 37 * (ROWS % 150)], ids=["0", "row", "again"])
def test_mostly_distinct_labels_need_a_task_unless_the_run_has_begun(load_custom, form, targets):
    with pytest.raises(ConfigError, match=r"set data\.task"):
        load_custom(FORMS[form](targets))
    declared = load_custom(FORMS[form](targets), task="classification")
    assert declared.outputs == len(targets.unique())
    begun = load_dataset(CustomData(name="mine:load"), 0, PriorTraining(resumed=True, classes=declared.labels))
    assert begun.labels == declared.labels
