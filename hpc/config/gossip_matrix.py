"""Read and check ``exchange.matrix``, the probabilities with which ranks gossip, before any rank starts."""

import math
from pathlib import Path

from structlearn.hpc.runtime.errors import ConfigError

Matrix = tuple[tuple[float, ...], ...]


def read_gossip_matrix(path: str, size: int, key: str = "exchange.matrix") -> Matrix:
    """Read a square matrix from a text file: row r holds the probabilities that rank r pushes to each rank.

    Numbers are separated by spaces or commas; ``#`` starts a comment. Each row must sum to 1, no rank may push to
    itself, and every rank must be reachable from every other.

    Raises:
        ConfigError: the file cannot be read, or does not hold such a matrix for ``size`` ranks. It names ``key``.
    """
    try:
        text = Path(path).read_text(encoding="utf-8")
        lines = [line.split("#")[0].replace(",", " ").split() for line in text.splitlines()]
        rows = tuple(tuple(map(float, line)) for line in lines if line)
    except (OSError, UnicodeDecodeError, ValueError) as error:
        raise ConfigError(f"{key}: {path} cannot be read as rows of numbers ({error}); give a text file") from None
    if len(rows) != size or any(len(row) != size for row in rows):
        shape = f"{len(rows)} row(s) of {sorted({len(row) for row in rows})} numbers"
        raise ConfigError(f"{key}: {path} has {shape}, but {size} ranks need {size} rows of {size}")
    for rank, row in enumerate(rows):
        if not all(math.isfinite(probability) and probability >= 0 for probability in row) or abs(sum(row) - 1) > 1e-6:
            raise ConfigError(f"{key}: {path}, row {rank}: {row} are not probabilities that add up to 1; fix it")
        if row[rank]:
            raise ConfigError(f"{key}: {path}, row {rank}: rank {rank} would push to itself; put 0 on the diagonal")
    for graph, way in ((rows, "from"), (tuple(zip(*rows, strict=True)), "to")):
        if lost := sorted(set(range(size)) - _reachable_ranks(graph)):
            raise ConfigError(
                f"{key}: {path}: there is no way {way} rank 0 for rank(s) {lost}, so the ranks would never agree; "
                f"connect them"
            )
    return rows


def _reachable_ranks(graph: Matrix) -> set[int]:
    """Return the ranks that are reachable from rank 0."""
    reached, fresh = {0}, [0]
    while fresh:
        rank = fresh.pop()
        new = {peer for peer, probability in enumerate(graph[rank]) if probability} - reached
        reached |= new
        fresh += new
    return reached
