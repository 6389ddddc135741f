"""The fixed graph of compressed gossip, and the order in which a rank turns to its neighbors."""

from typing import Final

import numpy as np

_USUAL_ROUND_TRIP: Final = 2
"""Steps from an offer to its reply between equally fast ranks on a fast link."""
_FAST_ROUND_TRIP: Final = 3


def neighbors_of(rank: int, size: int, *, ring: bool) -> list[int]:
    """Return a rank's neighbors: the two beside it and, unless it is a ``ring``, the two at the best other distance.

    A rank keeps a copy of the weights for each neighbor, so it has at most four, however many ranks there are.
    """
    distances = [1] if ring or size < 4 else [1, _best_distance(size)]
    return list(dict.fromkeys((rank + sign * each) % size for sign in (1, -1) for each in distances))


def _best_distance(size: int) -> int:
    """Return the distance that mixes fastest together with 1: that of the circulant graph with the largest gap."""
    angles = 2 * np.pi * np.arange(1, size // 2 + 1) / size
    second_eigenvalues = [(np.cos(angles) + np.cos(each * angles)).max() for each in range(2, size // 2 + 1)]
    return 2 + int(np.round(second_eigenvalues, 9).argmin())  # rounded, so that all machines break ties alike


class OfferSchedule:
    """Decides to which neighbor a rank offers a swap next.

    Open offers each give away a part of the same difference, which is unstable if replies take long. So a rank has two
    at a time on a fast link, enough to send in every step, and otherwise one. An offer to a neighbor that replies much
    later than the others does not count, so that a slow or stalled rank does not hold up the gossip of the rest.

    Args:
        neighbors: the rank's neighbors.
    """

    def __init__(self, neighbors: list[int]) -> None:
        self._round_trips = dict.fromkeys(neighbors, _USUAL_ROUND_TRIP)
        """Steps until the last reply of each neighbor. The first is the one that has waited longest for a swap."""
        self._offered_at: dict[int, int] = {}

    def next_neighbor(self, step: int) -> int | None:
        """Return the neighbor to make an offer to after this step; None while the rank waits for a reply."""
        usual = max(_USUAL_ROUND_TRIP, min(self._round_trips.values()))
        awaited = sum(
            max(step - since, self._round_trips[each]) <= 2 * usual for each, since in self._offered_at.items()
        )
        if awaited >= (2 if usual <= _FAST_ROUND_TRIP else 1):
            return None
        return next((each for each in self._round_trips if each not in self._offered_at), None)

    def offered(self, neighbor: int, step: int) -> None:
        """Note an offer."""
        self._offered_at[neighbor] = step

    def swapped(self, neighbor: int, step: int) -> None:
        """Note a complete swap, whichever side has offered it."""
        last = self._round_trips.pop(neighbor)
        self._round_trips[neighbor] = step - self._offered_at.pop(neighbor) if neighbor in self._offered_at else last

    def withdraw_offers(self) -> None:
        """Forget the open offers."""
        self._offered_at.clear()
