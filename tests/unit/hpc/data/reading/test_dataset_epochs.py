"""A map-style Dataset gets `set_epoch` as in a plain loop, and its held-out samples stay as they are."""

from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, Dataset, Subset

import structlearn
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.data import build_loader, load_dataset

pytestmark = pytest.mark.cpu


class Shifting(Dataset):
    """A sample shows its index, its epoch and the number of calls. Its class changes with the epoch."""

    def __init__(self):
        self.epoch, self.calls = -1, 0

    def set_epoch(self, epoch):
        self.epoch, self.calls = epoch, self.calls + 1

    def __len__(self):
        return 40

    def __getitem__(self, index):
        return torch.tensor([index, self.epoch, self.calls], dtype=torch.float32), (index + self.epoch) % 2


def wrapped():
    return ConcatDataset([Subset(Shifting(), range(30)), Shifting()])


@pytest.mark.parametrize("keys", [{}, {"threads": 3}, {"workers": 1}, {"collate": "pad"}], ids=str)
def test_each_batch_has_its_epoch_and_held_out_samples_have_none(tmp_path, monkeypatch, keys):
    (tmp_path / "shifting.py").write_text(Path(__file__).read_text())
    monkeypatch.syspath_prepend(tmp_path)
    config = CustomData(name="shifting:wrapped", batch_size=4, **keys)
    dataset = load_dataset(config, 0)
    loader = build_loader(dataset, config, torch.device("cpu"), seed=0, rank=0, world_size=1)
    first = 2 * loader.steps_per_epoch + 3  # as after a resume within an epoch
    batches = loader.training_batches(first)
    for step in range(first, first + 2 * loader.steps_per_epoch):
        (inputs, classes), epoch = next(batches), step // loader.steps_per_epoch
        assert inputs[:, 1:].tolist() == [[epoch, epoch + 1]] * 4
        assert classes.tolist() == ((inputs[:, 0] + epoch) % 2).tolist()
        if step % 5 == 0:
            for inputs, _ in loader.evaluation_batches("test"):
                assert inputs[:, 1:].unique(dim=0).tolist() == [[-1, 0]]
    loader.close()


def test_an_object_resumes_in_the_same_process(tmp_path):
    model, data = nn.Linear(3, 2), {"train": Shifting(), "valid": Subset(Shifting(), range(5))}

    def train(name, epochs):
        keys = {"optimizer": "sgd", "progress": "none", "answer": "last", "schedule": "constant"}
        section = {"name": data, "batch_size": 8, "test": 0}
        return structlearn.train(model=model, data=section, epochs=epochs, run_dir=tmp_path / name, **keys)

    train("parts", 2)
    assert train("parts", 3)["valid_loss"] == train("whole", 3)["valid_loss"]


def test_a_length_that_changes_with_the_epoch_is_refused(tmp_path):
    class Growing(Shifting):
        def __len__(self):
            return 40 + max(self.epoch, 0)

    with pytest.raises(structlearn.ConfigError, match="number of samples"):
        structlearn.train(model=nn.Linear(3, 2), data={"name": Growing(), "batch_size": 8}, epochs=2, run_dir=tmp_path)
