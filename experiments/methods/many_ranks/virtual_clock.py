"""Threads that take turns on a virtual clock. Only sleeping takes time, so their order is the same on any machine."""

import heapq
import itertools
import threading
from collections.abc import Callable, Sequence
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

TURN_DEADLINE_S: Final = 600


class VirtualClock:
    """Runs one thread at a time until it sleeps, and then advances to the next event."""

    def __init__(self) -> None:
        self._now = 0.0
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._ended_turns: SimpleQueue[BaseException | None] = SimpleQueue()

    def monotonic(self) -> float:
        """Return the virtual time, in seconds."""
        return self._now

    def call_later(self, seconds: float, function: Callable[[], object]) -> None:
        """Schedule a function that does not sleep."""
        heapq.heappush(self._events, (self._now + seconds, next(self._order), function))

    def sleep(self, seconds: float) -> None:
        """Let the other threads run until this much virtual time has passed."""
        alarm: SimpleQueue[None] = SimpleQueue()
        self.call_later(seconds, partial(self._give_turn, partial(alarm.put, None)))
        self._ended_turns.put(None)
        alarm.get(timeout=TURN_DEADLINE_S)

    def _give_turn(self, wake: Callable[[], None]) -> None:
        wake()
        error = self._ended_turns.get(timeout=TURN_DEADLINE_S)
        if error is not None:
            raise error

    def run(self, programs: Sequence[Callable[[], Any]], limit_s: float) -> list[Any]:
        """Return the results of the programs, each run in a thread, or raise the first error."""
        results = [None] * len(programs)

        def run_program(index: int) -> None:
            try:
                results[index] = programs[index]()
            except BaseException as error:  # noqa: BLE001 - raised in the calling thread
                self._ended_turns.put(error)
            else:
                self._ended_turns.put(None)

        for index in range(len(programs)):
            thread = threading.Thread(target=run_program, args=(index,), daemon=True)
            self.call_later(0, partial(self._give_turn, thread.start))
        while self._events:
            self._now, _, function = heapq.heappop(self._events)
            if self._now > limit_s:
                raise TimeoutError(f"the simulated ranks have not ended after {limit_s:g} virtual seconds")
            function()
        return results
