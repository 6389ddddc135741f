"""What the plan asks of a search. The base class is the answer of a sweep that has none."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.state.run_states import RunStatus

Room = Callable[[Resources], int]
"""Returns how many runs with these resources the cluster trains at the same time."""


class Outstanding(NamedTuple):
    """What a search has not yet turned into runs. None stands for a search that has no such thing.

    Attributes:
        undrawn: the number of settings that are still to be drawn.
        without_winner: the labels of the cells that have no winner.
    """

    undrawn: int | None = None
    without_winner: Sequence[str] | None = None

    def __bool__(self) -> bool:
        return bool(self.undrawn or self.without_winner)


class Search:
    """A search, as it is stored. Whoever calls a method that changes it holds the sweep's lock, and then saves it."""

    # What a job does between two runs, in this order.

    def advance(self, ended: str, stopping: Callable[[], bool]) -> None:
        """Read the result of the run that the calling job has `ended`, if any, and create the runs that follow."""

    def is_due(self, run: str) -> bool:
        """Return whether a run that was given to a job still has to train."""
        return True

    def rung(self, run: str) -> int:
        """Return the epoch at which a run is to pause; 0 trains it to its end."""
        return 0

    def take_waiting(self, resources: Resources | None, own_rung: int | None) -> str | None:
        """Return the most urgent run that waits for a job with these resources, or with any.

        If the job has a run of its own, which goes to `own_rung`, only a more urgent one counts.
        """
        return None

    def assign(self, runs: Collection[str]) -> None:
        """Note that jobs have got these runs."""

    def needing_jobs(self) -> list[str]:
        """Return the waiting runs that need new jobs, because none of the present ones is about to take them."""
        return []

    def save(self) -> None:
        """Write its state."""

    # What commands do.

    @property
    def can_advance(self) -> bool:
        """Whether :meth:`resume` may find something to train, even if no run is stopped, lost or new."""
        return False

    def resume(self, states: Sequence[RunStatus], runs: Sequence[str], room: Room, *, only_these: bool) -> list[str]:
        """Continue after the user has retried some runs, and return all that need a job now. Raises ConfigError."""
        return list(runs)

    def note_cancelled(self, runs: Collection[str]) -> None:
        """Go on without the runs that the user has just cancelled by their ids."""

    def follow_move(self, new_directory: Callable[[str], str]) -> None:
        """Let the stored sweep files refer to the project's new place."""

    # What only reads.

    def adjust_states(self, states: list[RunStatus], *, live: bool) -> list[RunStatus]:
        """Return the states with what only the search knows. `live` is whether the sweep has a job."""
        return states

    def similar_runs(self, run: str) -> list[str]:
        """Return runs that take about as long as this one; none if the search does not know the run."""
        return []

    def outstanding(self) -> Outstanding:
        """Return what is missing beside the unfinished runs."""
        return Outstanding()

    def summarize(self, states: Sequence[RunStatus]) -> Mapping[str, Any]:
        """Return its sections of ``status --json``."""
        return {}
