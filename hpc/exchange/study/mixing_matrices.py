"""Exchange strategies as sequences of communication matrices (Blot 2018, section 2.3.2).

A step of all workers is a local update and a mixing, ``W <- K (W - lr V)`` (Blot 2018, equations 2.9 and 2.10). W holds
one row for each worker and, if a strategy has a parameter server, that as row 0. K is never stored densely: it is the
identity but for a few rows, or a product of such matrices, so that it scales to 4096 workers. (Blot 2018, section
2.3.3.1, writes the mean as such a product: gather, then scatter.) ``Mixing.dense`` is the same matrix written out.

A strategy is one of the classes below. ``ticks()`` yields its matrices indefinitely, and the workers that make a local
update before each. Independent trials run side by side: their states are stacked in W, and K is block
diagonal.

Corrections to Blot 2018:

- Equation 2.11 (gossip) changes the sender's row. Algorithm 4 changes the receiver's, as here:
  ``K = I + c e_r e_s' - c e_r e_r'`` with ``c = (lam_s/2) / (lam_r + lam_s/2)``.
- Section 2.3.3.2 (EASGD) has a zero row for the server at steps without exchange, which would erase its weights. Here
  it keeps them.
- Section 2.3.3.3 (Downpour) has a row (1, e_m), which sums to 2: right for updates, V, wrong for weights, W. See
  ``Downpour``.

This module uses no MPI, no files and no part of the engine: the engine is tested against it.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from math import floor
from typing import Final, Literal

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]

INITIAL_WEIGHT: Final = 2**40
"""Initial push-sum weight of each worker; an integer, so that the total is conserved exactly."""


class MixingMatrix:
    """A communication matrix that is the identity but for a few rows, block diagonal in independent trials.

    Args:
        blocks: number of trials.
        size: rows of one trial.
        row: the row of each entry, over all blocks. A row that is named here holds these entries and no others.
        column: the column of each entry, over all blocks.
        weight: the value of each entry.
    """

    def __init__(self, blocks: int, size: int, row: Ints, column: Ints, weight: Floats) -> None:
        order = np.argsort(row, kind="stable")
        self.blocks, self.size = blocks, size
        self._row, self._column, self._weight = row[order], column[order], weight[order]
        self._starts = np.flatnonzero(np.diff(self._row, prepend=-1))

    def apply_(self, state: Floats) -> None:
        """Set W <- K W in place, for W (blocks * size, dim): only the rows that change are read and written."""
        if self._row.size:
            parts = self._weight[:, None] * state[self._column]
            state[self._row[self._starts]] = np.add.reduceat(parts, self._starts, axis=0)

    def dense(self) -> Floats:
        """Return K as a dense array, (blocks, size, size)."""
        block, row = np.divmod(self._row, self.size)
        written = np.tile(np.eye(self.size), (self.blocks, 1, 1))
        written[block, row] = 0.0
        np.add.at(written, (block, row, self._column % self.size), self._weight)
        return written


@dataclass(frozen=True)
class Tick:
    """One tick of the clock: the workers that make a local update, and the mixing after it."""

    awake: Ints
    """The rows of W in which V is not zero."""
    mixing: tuple[MixingMatrix, ...]
    """The factors of K, in the order in which they act; empty for the identity."""

    def mix_(self, state: Floats) -> None:
        """Set W <- K W in place."""
        for factor in self.mixing:
            factor.apply_(state)

    def dense(self, blocks: int, size: int) -> Floats:
        """Return K as a dense array, (blocks, size, size)."""
        product = np.tile(np.eye(size), (blocks, 1, 1))
        for factor in self.mixing:
            product = factor.dense() @ product
        return product


class MatrixStrategy(ABC):
    """An exchange strategy as a sequence of matrices.

    Args:
        workers: the number of workers, M.
        trials: independent repetitions, side by side.
        size: rows of W for one trial: the workers, and what else the strategy needs.
        first: row of the first worker: 1 where row 0 is the parameter server.
        ticks_per_step: ticks in which each worker makes one update: 1 if all wake together; M, on average, if each tick
            wakes one (the universal clock of Blot 2018, section 2.3.3.3).
    """

    def __init__(self, workers: int, trials: int, size: int, first: int, ticks_per_step: int) -> None:
        self.workers, self.trials, self.size, self.first = workers, trials, size, first
        self.ticks_per_step = ticks_per_step
        self._origin = np.arange(trials) * size
        self._all_workers = (self._origin[:, None] + first + np.arange(workers)).ravel()

    @abstractmethod
    def ticks(self) -> Iterator[Tick]:
        """Yield the matrices from the first tick on, indefinitely."""

    def worker_rows(self, state: Floats) -> Floats:
        """Return the workers' rows of W (trials * size, dim), as a view (trials, workers, dim)."""
        return state.reshape(self.trials, self.size, -1)[:, self.first : self.first + self.workers]

    def _mixing(self, row: Ints, column: Ints, weight: Floats) -> MixingMatrix:
        return MixingMatrix(self.trials, self.size, row.ravel(), column.ravel(), weight.ravel())


class NoExchange(MatrixStrategy):
    """K = I: M models that never exchange anything (Blot 2018, section 2.3.2)."""

    def __init__(self, workers: int, trials: int = 1) -> None:
        super().__init__(workers, trials, workers, 0, 1)

    def ticks(self) -> Iterator[Tick]:
        """Yield the identity indefinitely."""
        while True:
            yield Tick(self._all_workers, ())


class PerSyn(MatrixStrategy):
    """The mean over all workers every ``tau`` steps (Blot 2018, section 2.3.3.1 and algorithm 2).

    With tau 1 it is synchronous training (Blot 2018, algorithm 1): if workers start equal, the mean of their updates
    gives the same weights as the mean of their weights.

    Args:
        tau: steps between two means, 1/rho. If it is no whole number, the means come after the steps at which
            ``floor(step / tau)`` grows: 2.5 gives 3, 5, 8, 10.
    """

    def __init__(self, workers: int, tau: float, trials: int = 1) -> None:
        super().__init__(workers, trials, workers, 0, 1)
        self.tau = tau

    def ticks(self) -> Iterator[Tick]:
        """Yield the identity, and at every tau-th step the mean: gathered in the first row, scattered to the others."""
        shape = (self.trials, self.workers)
        everyone = self._all_workers.reshape(shape)
        first = np.broadcast_to(everyone[:, :1], shape)
        gather = self._mixing(first, everyone, np.full(shape, 1.0 / self.workers))
        scatter = self._mixing(everyone, first, np.ones(shape))
        for step in count(1):
            yield Tick(self._all_workers, (gather, scatter) if is_due(step, self.tau) else ())


def is_due(step: int, tau: float) -> bool:
    """Return whether an exchange with period ``tau`` happens after this step (from 1)."""
    return floor(step / tau) > floor((step - 1) / tau)


class Easgd(MatrixStrategy):
    """Synchronous elastic averaging (Blot 2018, section 2.3.3.2).

    All workers set ``w_m += a (w_0 - w_m)``, and the server sets ``w_0 += a sum(w_m - w_0)``.
    Rows of K sum to one for every ``alpha``; none is negative as long as ``workers * alpha <= 1``.

    Args:
        tau: steps between two exchanges.
        alpha: the mixing weight a.
    """

    def __init__(self, workers: int, tau: float, alpha: float, trials: int = 1) -> None:
        super().__init__(workers, trials, workers + 1, 1, 1)
        self.tau, self.alpha = tau, alpha

    def ticks(self) -> Iterator[Tick]:
        """Yield the identity, and at every tau-th step the arrow ((1 - M a, a 1'), (a 1, (1 - a) I))."""
        server = np.repeat(self._origin, self.workers)
        workers, share = self._all_workers, np.full(self._all_workers.size, self.alpha)
        elastic = self._mixing(
            np.concatenate([self._origin, server, workers, workers]),
            np.concatenate([self._origin, workers, server, workers]),
            np.concatenate([np.full(self.trials, 1.0 - self.workers * self.alpha), share, share, 1.0 - share]),
        )
        for step in count(1):
            yield Tick(self._all_workers, (elastic,) if is_due(step, self.tau) else ())


class AsynchronousEasgd(MatrixStrategy):
    """Elastic averaging, one worker at a time: each worker contacts the server after every ``tau`` of its own steps.

    Blot 2018 describes it in words (end of section 2.3.3.2): the matrix of :class:`Easgd` with one worker.
    """

    def __init__(self, workers: int, tau: int, alpha: float, draw: np.random.Generator, trials: int = 1) -> None:
        super().__init__(workers, trials, workers + 1, 1, workers)
        self.tau, self.alpha, self._draw = tau, alpha, draw

    def ticks(self) -> Iterator[Tick]:
        """Yield matrices that wake one worker each; if an exchange is due for it, it and the server mix."""
        steps = np.zeros(self.trials * self.size, np.int64)
        while True:
            awake = self._origin + 1 + self._draw.integers(self.workers, size=self.trials)
            steps[awake] += 1
            due = awake[steps[awake] % self.tau == 0]
            server = due // self.size * self.size
            share = np.full(due.size, self.alpha)
            elastic = self._mixing(
                np.concatenate([server, server, due, due]),
                np.concatenate([server, due, server, due]),
                np.concatenate([1.0 - share, share, share, 1.0 - share]),
            )
            yield Tick(awake, (elastic,))


class Downpour(MatrixStrategy):
    """Workers send accumulated updates to the server, and fetch its weights, asynchronously.

    The matrix for sending in Blot 2018, section 2.3.3.3, adds a row of V to the server's. This is wrong for weights, as
    the row sums to 2. So each worker has a further row b_m here, its base: ``w_m - b_m`` is the update that it has
    accumulated since it last sent. W is then (w_0; w_1..w_M; b_1..b_M), and every row sums to one:

    - send: ``w_0 <- w_0 + w_m - b_m``, ``b_m <- w_m``;
    - fetch: ``w_m <- w_0``, ``b_m <- w_0 - (w_m - b_m)``, so that what was not sent yet is not lost.

    The two matrices of Blot 2018 are these, acting on V, for a worker that communicates at its every step.

    Args:
        push: steps of a worker between two times that it sends.
        fetch: steps of a worker between two times that it fetches; where both are due it sends first.
    """

    def __init__(self, workers: int, push: int, fetch: int, draw: np.random.Generator, trials: int = 1) -> None:
        super().__init__(workers, trials, 2 * workers + 1, 1, workers)
        self.push, self.fetch, self._draw = push, fetch, draw

    def ticks(self) -> Iterator[Tick]:
        """Yield matrices that wake one worker each; if it is due, the worker sends, and fetches."""
        steps = np.zeros(self.trials * self.size, np.int64)
        while True:
            awake = self._origin + 1 + self._draw.integers(self.workers, size=self.trials)
            steps[awake] += 1
            send, fetch = awake[steps[awake] % self.push == 0], awake[steps[awake] % self.fetch == 0]
            yield Tick(awake, (self._send(send), self._fetch(fetch)))

    def _send(self, worker: Ints) -> MixingMatrix:
        server, base, one = worker // self.size * self.size, worker + self.workers, np.ones(worker.size)
        return self._mixing(
            np.concatenate([server, server, server, base]),
            np.concatenate([server, worker, base, worker]),
            np.concatenate([one, one, -one, one]),
        )

    def _fetch(self, worker: Ints) -> MixingMatrix:
        server, base, one = worker // self.size * self.size, worker + self.workers, np.ones(worker.size)
        return self._mixing(
            np.concatenate([worker, base, base, base]),
            np.concatenate([server, server, worker, base]),
            np.concatenate([one, one, -one, one]),
        )


class Gossip(MatrixStrategy):
    """GoSGD: a worker pushes its parameters and half its push-sum weight to a peer, with probability ``rho``.

    See Blot 2018, algorithms 3 and 4. There are two clocks:

    - ``rounds``: all workers make a step, then those that push do so at once, then all mix what has come. This is
      algorithm 3 with workers of equal speed: a message holds its sender's weights before the sender mixes, and is
      mixed before its receiver's next step. A receiver's row of K is its own and the received weights, normalized.
    - ``universal``: each tick wakes one worker, drawn uniformly, whose message arrives at once (the model of Blot 2018,
      section 2.4): ``K = I + c e_r e_s' - c e_r e_r'``.

    Args:
        rho: probability of a push, for each worker and step.
    """

    def __init__(
        self,
        workers: int,
        rho: float,
        draw: np.random.Generator,
        trials: int = 1,
        clock: Literal["rounds", "universal"] = "rounds",
    ) -> None:
        assert workers > 1, "gossip needs a peer"
        super().__init__(workers, trials, workers, 0, 1 if clock == "rounds" else workers)
        self.rho, self._draw = rho, draw
        self.push_sum_weights = np.full(trials * workers, INITIAL_WEIGHT, np.int64)
        """Each row's push-sum weight. Their sum over a trial never changes."""

    def ticks(self) -> Iterator[Tick]:
        """Yield the matrices of the pushes as they are drawn."""
        while True:
            awake = self._all_workers
            if self.ticks_per_step > 1:
                awake = self._origin + self._draw.integers(self.workers, size=self.trials)
            sender = awake[self._draw.random(awake.size) < self.rho]
            index = sender % self.size
            peer = (index + 1 + self._draw.integers(self.workers - 1, size=sender.size)) % self.workers
            # A weight of 1 cannot be halved: its owner does not push until it has received more.
            able = self.push_sum_weights[sender] >= 2
            yield Tick(awake, (self.push(sender[able], (sender - index + peer)[able]),))

    def push(self, sender: Ints, receiver: Ints) -> MixingMatrix:
        """Return K of simultaneous pushes, at most one per worker, and move the weights (Blot 2018, equation 2.12)."""
        sent = self.push_sum_weights[sender] // 2
        self.push_sum_weights[sender] -= sent
        own = self.push_sum_weights.copy()
        np.add.at(self.push_sum_weights, receiver, sent)
        reached = np.unique(receiver)
        return self._mixing(
            np.concatenate([reached, receiver]),
            np.concatenate([reached, sender]),
            np.concatenate([own[reached] / self.push_sum_weights[reached], sent / self.push_sum_weights[receiver]]),
        )
