"""Reading numbers from a device without waiting for the work that was enqueued after them."""

import torch
from torch import Tensor


class DelayedRead:
    """Starts to copy a vector to the host. Reading it some steps later does not stall the device."""

    def __init__(self, values: Tensor) -> None:
        self._values, self._event = values, None
        if values.is_cuda:
            self._values = torch.empty_like(values, device="cpu", pin_memory=True).copy_(values, non_blocking=True)
            self._event = torch.cuda.current_stream(values.device).record_event()

    def read(self) -> list[float]:
        """Return the values."""
        if self._event is not None:
            self._event.synchronize()
        return self._values.tolist()
