"""Requests and replies between workers and the parameter server on rank 0.

Message order for one request (the worker's ``_RequestState`` is in brackets):

1. The trainer packs its weights into the worker's buffer [PACKED], and keeps training.
2. The worker's progress thread sends the buffer to the server [SENDING].
3. The server receives it into a free slot. Without one, the request waits in the worker's memory.
4. Once the send is complete, the worker starts a receive into the same buffer [REQUESTED].
5. The server updates the center, overwrites the request with the reply, and sends that back. The slot is then free.
6. The reply arrives [REPLIED]. After its next step, the trainer applies it and releases the buffer [FREE].

The worker on rank 0 skips MPI: its request is handled in place. No tags are needed, because rank 0 receives only
requests, and the other ranks only replies. No rank's memory grows with the number of workers.

To drain before a pause, each worker applies its last reply and enters a non-blocking barrier, while the server keeps
serving. Nothing is in flight once the barrier completes.
"""

from collections.abc import Callable
from typing import Any

import numpy as np

from structlearn.hpc.exchange.messages.wire import Envelope, Letter, now_ns

Floats = np.ndarray[Any, np.dtype[np.floating[Any]]]

Rule = Callable[[Floats, Floats], None]
"""Updates the center with a request, and overwrites the request with the reply; both in place."""


class Desk:
    """The center variable in host memory, and the rule by which requests update it.

    The reply overwrites the request. So the server holds one center and a fixed number of messages, however many
    workers there are. The arithmetic uses numpy, which runs in the calling thread; torch would start a second thread
    pool next to the trainer's.

    Args:
        center: w_0, flat; updated in place, by one request at a time.
        rule: the function that handles a request.
        structure: the model's structure version, which the workers must match.
    """

    def __init__(self, centre: Floats, rule: Rule, structure: int = 0) -> None:
        self.centre, self._rule, self._structure = centre, rule, structure
        self.events: list[tuple[int, int]] | None = None
        """If set to a list, collects (worker, its step) for each request, in the order of handling."""

    def answer(self, envelope: Envelope) -> int:
        """Overwrite the request in a buffer with its reply, and return the rank to send it to. Raises RunError."""
        letter = envelope.open()
        letter.check(self._structure)
        numbers = envelope.payload.numpy().view(self.centre.dtype)
        with np.errstate(invalid="ignore"):  # inf - inf, in masks
            self._rule(self.centre, numbers)
        envelope.seal(Letter(0, letter.step, 0, now_ns(), structure=self._structure), len(envelope.bytes))
        if self.events is not None:
            self.events.append((letter.sender, letter.step))
        return letter.sender
