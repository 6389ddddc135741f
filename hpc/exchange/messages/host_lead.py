"""Keeps the host of an asynchronous rank from running ahead of its GPU.

CUDA queues about a thousand kernels, which is a whole step of ResNet-50. A host that far ahead looks for the reply to a
message that the device has not even computed. Every reply is then applied a step later, and the messages that were due
meanwhile are skipped. ``experiments/methods/many_ranks/host_lead.py`` measures what that costs.

So the host waits for the end of the backward pass before it reads its messages. The optimizer's kernels are queued by
then, and keep the device busy while the host wakes up.

It waits for all queued kernels while the mean of `async_mean` is late, after a step with a closure in a user's loop,
and before a custom exchange's `after_backward`.
"""

import torch


def record_event(device: torch.device) -> torch.cuda.Event | None:
    """Return an event behind the kernels of the current stream, or None on a CPU. A simulation replaces this."""
    if device.type != "cuda":
        return None
    # Without `blocking`, a wait would spin on a core that the progress thread may need. Either kind releases the GIL.
    event = torch.cuda.Event(blocking=True)
    event.record(torch.cuda.current_stream(device))
    return event


class HostLead:
    """Lets the host wait until a device has reached some point of the step. On a CPU it does nothing."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._mark: torch.cuda.Event | None = None

    def mark(self) -> None:
        """Let the next :meth:`wait_for_mark` wait only for the kernels that are queued now."""
        self._mark = record_event(self._device)

    def wait_for_mark(self) -> None:
        """Wait until the device has reached the mark. In a step without one, wait for all queued kernels."""
        if self._mark is None:
            self.mark()
        event, self._mark = self._mark, None
        if event is not None:
            event.synchronize()

    def wait_for_queue(self) -> None:
        """Wait for all queued kernels. The device then idles until the host launches the next."""
        self.mark()
        self.wait_for_mark()
