"""Compare two datasets in all that a run depends on."""

from itertools import islice
from typing import Any

import torch
from devices import DEVICE

from structlearn.hpc.data import DataSet, build_loader
from structlearn.hpc.data.sample_history import SampleHistory


def assert_same_data(first: DataSet, second: DataSet, config: Any) -> None:
    """Assert that fingerprints, metadata, sample keys and batches are equal, bit for bit."""
    facts, batches = [], []
    for data in (first, second):
        metadata = data.metadata()
        if data.task in {"regression", "multilabel"}:  # lazy targets have no baseline; the batches show their scale
            metadata.update(constant=None, targets=None)
        keys = SampleHistory.from_dataset(data).keys.tolist()
        facts.append((data.fingerprint(), metadata, keys, data.target_count, data.train.labelled_fraction()))
        loader = build_loader(data, config, DEVICE, seed=0, rank=1, world_size=2)
        batches.append([*islice(loader.training_batches(2), 20), *loader.evaluation_batches("test", whole=True)])
    assert facts[0] == facts[1]
    torch.testing.assert_close(*batches, rtol=0, atol=0)
