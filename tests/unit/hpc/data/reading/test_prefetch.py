"""Batches of any structure reach the device."""

import pytest
import torch
from devices import DEVICE, host_waits

from structlearn.hpc.data.reading.prefetch import DeviceCopier, pin_batch

pytestmark = pytest.mark.device_ci


@pytest.mark.gpu
def test_trees_are_copied_without_a_wait() -> None:
    device = torch.device("cuda", 0)
    batches = [{"x": [torch.full((2,), number, device="cpu")], "text": "a"} for number in range(3)]
    with host_waits() as waits:
        copied = list(DeviceCopier(device).to_device(pin_batch(batch, device) for batch in batches))
    assert not waits
    assert [(batch["x"][0].device, batch["x"][0].tolist(), batch["text"]) for batch in copied] == [
        (device, [number, number], "a") for number in range(3)
    ]


def test_a_sparse_tensor_reaches_the_device() -> None:
    batches = [(torch.eye(2, device="cpu").to_sparse(),)]
    [(copied,)] = DeviceCopier(DEVICE).to_device(pin_batch(batch, DEVICE) for batch in batches)
    assert copied.device == DEVICE
    assert copied.to_dense().tolist() == [[1, 0], [0, 1]]
