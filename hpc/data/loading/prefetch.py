"""Prefetching of in-memory samples: a thread gathers batches on the host ahead of the step that needs them."""

from collections import deque
from collections.abc import Generator, Iterable
from concurrent.futures import Future, ThreadPoolExecutor

import torch
from torch import Tensor

from structlearn.hpc.data.dataset import TensorSamples

Batch = tuple[Tensor, Tensor]


def prefetch_batches(
    samples: TensorSamples, batches: Iterable[Tensor], ahead: int, device: torch.device
) -> Generator[Batch, None, None]:
    """Yield batches by their indices. A thread prepares the next ones while the caller works.

    An error in the thread is raised here, when its batch is due. When the generator ends or is closed, the thread
    finishes its current batch and is joined.

    Args:
        samples: the samples; only that one thread accesses them.
        batches: 1-D int64 indices for each batch.
        ahead: number of batches that may be ready or in preparation beyond the current one.
        device: the batches' next destination. For a CUDA device they are put into pinned memory, so that the caller
            need not wait for the copies.
    """

    def gather_batch(index: Tensor) -> Batch:
        inputs, targets = samples[index]
        if device.type != "cuda":
            return inputs, targets
        with torch.cuda.device(device):  # a new thread starts on device 0: keep off a device of another rank
            return inputs.pin_memory(), targets.pin_memory()

    waiting: deque[Future[Batch]] = deque()
    with ThreadPoolExecutor(1, thread_name_prefix="structlearn-data") as thread:
        try:
            for index in batches:
                waiting.append(thread.submit(gather_batch, index))
                if len(waiting) > ahead:
                    yield waiting.popleft().result()
            while waiting:
                yield waiting.popleft().result()
        finally:
            for future in waiting:
                future.cancel()
