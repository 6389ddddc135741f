"""Single-process replay of a recorded gossip schedule, as a reference for what the engine must have computed.

The engine's messages are in flight for a while, and arrive after their sender has moved on. In the matrices of
Blot 2018 (equations 2.9 and 2.10), a message is an extra row of W: sending copies the sender's row into it, and
receiving mixes it into the receiver's, ``K = I + c e_r e_message' - c e_r e_r'``. The product of these matrices, with
the recorded updates added where they were made, gives every rank's final weights.
"""

from collections import defaultdict, deque
from collections.abc import Sequence
from enum import IntEnum
from typing import Final

import numpy as np
from numpy.typing import NDArray

from structlearn.hpc.exchange.study.mixing_matrices import Floats


class EventKind(IntEnum):
    """The kind of an event on a rank: the column ``kind`` of a schedule."""

    STEP = 0
    SEND = 1
    RECEIVE = 2


EVENT_DTYPE: Final = np.dtype(
    [
        ("kind", np.int8),
        ("rank", np.int32),
        ("peer", np.int32),
        ("mass_own", np.int64),
        ("mass_received", np.int64),
    ]
)
"""One row of a schedule; :func:`replay_schedule` says what the columns mean for each kind."""


def replay_schedule(events: NDArray[np.void], updates: Sequence[Floats], start: Floats) -> Floats:
    """Return the ranks' weights (ranks, dim) at the end of a recorded schedule, as the product of its matrices.

    =========  =========  =========  ====================================  =====================
    kind       rank       peer       mass_own                              mass_received
    =========  =========  =========  ====================================  =====================
    STEP       worker     -1         0                                     0
    SEND       sender     receiver   what the sender keeps                 what the message has
    RECEIVE    receiver   sender     the receiver's mass before it mixes   what the message has
    =========  =========  =========  ====================================  =====================

    - STEP adds the rank's next update. SEND copies the rank's weights into a message. RECEIVE mixes in the oldest
      message from this peer: ``w_r <- (1 - c) w_r + c w_message`` with ``c = mass_received / (mass_own +
      mass_received)``.
    - Events of one rank stand in the order in which they happened. Between ranks no order is needed: the ranks' logs
      may be concatenated, since a receiver waits for its message. Messages between two ranks do not
      overtake each other.
    - Masses are integer push-sum weights. A strategy without them writes two integers in the ratio with which the
      receiver mixes: 0 and 1 for Downpour's fetch, ``(1 - alpha) 2**40`` and ``alpha 2**40``, rounded, for EASGD. A
      parameter server is one more rank; when it adds a worker's update, that is a STEP of its own.

    Args:
        events: the schedule, of type ``EVENT_DTYPE``.
        updates: for each rank (steps, dim), what each of its steps added to its weights (- lr V).
        start: the ranks' weights at the start, (ranks, dim).

    Raises:
        ValueError: the schedule contradicts itself or the updates: a message was received that was never sent, or with
            another mass than it was sent with, or never received; or a rank's steps are not as many as its updates.
    """
    state = np.array(start, np.float64)
    logs = [deque(events[events["rank"] == rank]) for rank in range(len(state))]
    steps = [deque(rows) for rows in updates]
    in_flight: dict[tuple[int, int], deque[tuple[int, Floats]]] = defaultdict(deque)
    moved = True
    while moved:  # run each rank until it blocks on a message or its log ends; repeat until none advances
        moved = False
        for rank, log in enumerate(logs):
            while log:
                kind, peer, own, mass = (int(log[0][name]) for name in ("kind", "peer", "mass_own", "mass_received"))
                if kind == EventKind.RECEIVE and not in_flight[peer, rank]:
                    break
                log.popleft()
                moved = True
                if kind == EventKind.STEP:
                    if not steps[rank]:
                        raise ValueError(f"rank {rank} has more steps than updates")
                    state[rank] += steps[rank].popleft()
                elif kind == EventKind.SEND:
                    in_flight[rank, peer].append((mass, state[rank].copy()))
                else:
                    sent, message = in_flight[peer, rank].popleft()
                    if sent != mass:
                        raise ValueError(f"rank {rank} received mass {mass} from rank {peer}, which sent {sent}")
                    c = mass / (own + mass)
                    state[rank] = (1.0 - c) * state[rank] + c * message
    problems = [
        f"rank {rank} received from rank {log[0]['peer']} what was never sent" for rank, log in enumerate(logs) if log
    ]
    problems += [f"rank {s} sent rank {r} what was never received" for (s, r), queue in in_flight.items() if queue]
    problems += [f"rank {rank} has more updates than steps" for rank, rows in enumerate(steps) if rows]
    if problems:
        raise ValueError("; ".join(problems))
    return state
