"""Check that the ranks of ``doctor --test-job`` can send messages as the asynchronous exchanges do.

Those receive by matched probes, from a thread. A library whose collectives work may fail at either.
"""

from concurrent.futures import ThreadPoolExecutor
from typing import Final

import numpy as np

from structlearn.hpc.comm.communicator import Channel, Communicator

DEADLINE_S: Final = 30.0
_MESSAGE_BYTES: Final = (8, 2**22)
"""Libraries send small and large messages by different protocols."""


def try_channel(comm: Communicator) -> str:
    """Send messages around the ring of all ranks; return what went wrong, or an empty string. Collective."""
    try:
        channel = comm.open_channel()
        with ThreadPoolExecutor(1) as thread:
            intact = [thread.submit(_pass_message, comm, channel, size).result() for size in _MESSAGE_BYTES]
    except Exception as error:  # noqa: BLE001 - whatever it is, it is the finding
        return " ".join(str(error).split()) or type(error).__name__
    return "" if all(intact) else "a message arrived with other contents"


def _pass_message(comm: Communicator, channel: Channel, size: int) -> bool:
    """Send to the next rank; return whether the message of the previous one has arrived intact."""
    previous = (comm.rank - 1) % comm.size
    received = np.zeros(size, np.uint8)
    sending = channel.send(np.full(size, comm.rank + 1, np.uint8), (comm.rank + 1) % comm.size)
    receiving = channel.receive(received)
    comm.poll_until(lambda: receiving.done() and sending.done(), "pass a message")
    return receiving.sender() == previous and bool((received == previous + 1).all())
