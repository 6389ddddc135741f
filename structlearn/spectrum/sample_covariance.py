"""The eigenvalues of a sample covariance, in bounded memory."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.arguments.checks import check_positive
from structlearn.spectrum.eigenvalue_checks import MIN_DEGREES_OF_FREEDOM, Values, check_eigenvalues

type Data = Tensor | npt.NDArray[Any] | Iterable[Tensor | npt.NDArray[Any]]
"""A matrix (samples, features), or blocks of its rows. Blocks that do not fit into memory are read several times."""

MAX_MATRIX_SIDE: Final = 8192
"""Largest side of a matrix that is decomposed."""
_CHUNK_NUMEL: Final = 2**22
"""Numbers that are converted to float64 at once."""
_BAND_ROWS: Final = 256


@dataclass(frozen=True, eq=False)
class SampleCovariance:
    """The decomposition of a sample covariance.

    Attributes:
        eigenvalues: One for each live feature, the largest first; 0 for those that are rounding errors.
        vectors: The eigenvectors as columns, (live, live), if they were asked for.
        live: Whether each feature varies. A dead unit does not.
        samples: Number of samples.
        n: Degrees of freedom.
        effective_samples: (sum of w)^2 / sum of w^2, for the samples' squared distances w from their mean. It is far
            below `samples` if a few of them have most of the variance.
    """

    eigenvalues: Values
    vectors: Values | None
    live: npt.NDArray[np.bool_]
    samples: int
    n: int
    effective_samples: float


def decompose_covariance(
    data: Data, *, centre: bool = True, vectors: bool = False, memory_gb: float = 1.0
) -> SampleCovariance:
    """Decompose the covariance of samples; with more features than samples, by way of their Gram matrix.

    Args:
        data: The samples.
        centre: Subtract their mean. Otherwise the mean is taken to be 0.
        vectors: Compute the eigenvectors, too.
        memory_gb: Memory for caching samples, on top of a few feature vectors and the matrix that is decomposed.

    Raises:
        ValueError: the samples are too few, too many, not finite, or different when they are read again.
    """
    rows = _SampleReader(data, check_positive("memory_gb", memory_gb) * 1e9, centre=centre, vectors=vectors)
    n, p = rows.count - centre, int(rows.live.sum())
    if n < MIN_DEGREES_OF_FREEDOM:
        raise ValueError(f"got {rows.count} sample(s), but an estimate needs {MIN_DEGREES_OF_FREEDOM + centre} or more")
    values, basis = np.zeros(p), np.zeros((0, 0)) if vectors else None
    if not p:
        return SampleCovariance(values, basis, rows.live.numpy(), rows.count, n, rows.count)
    matrix, squares = _scatter_matrix(rows) if vectors or p <= rows.count else _gram_matrix(rows)
    if not (matrix.isfinite().all() and squares.any()):
        raise ValueError("the squares of the samples are too large or too small for float64; scale them")
    if vectors:
        found, columns = torch.linalg.eigh(matrix)
        basis = columns.flip(1).numpy()
    else:
        found = torch.linalg.eigvalsh(matrix)
    values[: min(p, n)] = found.flip(0)[: min(p, n)].numpy() / n
    # Features that depend on each other do so only up to the rounding of their own type.
    whole = values.sum() + float(rows.mean[rows.live].square().sum())
    values[values <= torch.finfo(rows.dtype).eps ** 2 * whole] = 0
    shares = squares / squares.sum()
    return SampleCovariance(
        check_eigenvalues(values, n).values, basis, rows.live.numpy(), rows.count, n, float(1 / shares.square().sum())
    )


def check_size(p: int, samples: int, *, vectors: bool = False) -> None:
    """Raise ValueError if the matrix to decompose is too large."""
    if vectors and p > MAX_MATRIX_SIDE:
        raise ValueError(
            f"got {p:,} features, but a whole covariance may have {MAX_MATRIX_SIDE:,}; estimate its eigenvalues alone"
        )
    if min(p, samples) > MAX_MATRIX_SIDE:
        raise ValueError(
            f"got {p:,} features and more than {MAX_MATRIX_SIDE:,} samples; "
            f"take at most {MAX_MATRIX_SIDE:,} of one of them"
        )


class _SampleReader:
    """Reads the samples once, and caches them if they fit into `room` bytes."""

    def __init__(self, data: Data, room: float, *, centre: bool, vectors: bool) -> None:
        whole = hasattr(data, "__array__")
        if not isinstance(data, Iterable):
            raise TypeError(f"samples must be a matrix or blocks of its rows, got {type(data).__name__}")
        self._data: Iterable[Any] = [data] if whole else data
        self.max_bytes, self.count, self.dtype = room, 0, torch.float32
        self.mean, self.live, first = (
            torch.zeros(0, device="cpu"),
            torch.zeros(0, dtype=torch.bool, device="cpu"),
            torch.zeros(0, device="cpu"),
        )
        held, kept, sums = 0, [], []
        for block in self._blocks():
            if not self.count:
                first = block[0].clone() if centre else torch.zeros_like(block[0])
                self.mean, self.live = torch.zeros_like(first, dtype=torch.float64), torch.zeros_like(first).bool()
            if block.shape[1] != len(first):
                raise ValueError(f"got samples of {len(first):,} and of {block.shape[1]:,} features; make them alike")
            check_size(len(first), self.count + len(block), vectors=vectors)
            sums.append(block.abs().sum(1, dtype=torch.float64))
            if not (finite := sums[-1].isfinite()).all():
                bad = self.count + int(finite.int().argmin())
                raise ValueError(f"sample {bad} has a value that is nan or infinite; all must be finite")
            self.count += len(block)
            self.dtype = torch.promote_types(self.dtype, block.dtype)
            self.live |= (block != first).any(0)
            if centre:
                self.mean += block.sum(0, dtype=torch.float64)
            held += 0 if whole else block.nbytes
            if held <= room and not whole:
                kept.append(block.clone())  # its memory may be used again for the next
            elif kept:
                kept.clear()
            if held > room and isinstance(data, Iterator):
                raise ValueError(
                    f"the samples take more than memory_gb = {room / 1e9:g}, and an iterator cannot be read again; "
                    f"give more memory, or a collection such as a DataLoader"
                )
        self.mean /= max(1, self.count)
        self._data, self._sums = kept or self._data, torch.cat(sums) if sums else torch.zeros(0, device="cpu")
        self.in_memory = held <= room

    def _blocks(self) -> Iterator[Tensor]:
        for given in self._data:
            block = given.detach() if isinstance(given, Tensor) else _to_tensor(given)
            if block.dim() != 2 or not block.shape[1] or block.is_complex():
                raise ValueError(
                    f"samples must be real matrices (samples, features), got {block.dtype} {tuple(block.shape)}; "
                    f"make one row of each sample"
                )
            kind = torch.float32 if block.is_floating_point() and block.dtype != torch.float64 else torch.float64
            for piece in block.split(max(1, _CHUNK_NUMEL // block.shape[1])) if len(block) else ():
                yield piece.to("cpu", kind)

    def read_columns(self, columns: Tensor) -> Iterator[Tensor]:
        """Yield some features of all samples."""
        done = 0
        for block in self._blocks():
            before, done = self._sums[done : done + len(block)], done + len(block)
            if not self.in_memory and not (
                block.shape == (len(before), len(self.live))
                and torch.allclose(block.abs().sum(1, dtype=torch.float64), before, rtol=1e-3)
            ):
                break
            yield block.index_select(1, columns)
        else:
            if done == self.count:
                return
        raise ValueError(
            "the samples do not fit into memory_gb, and were others when they were read again; give them in a "
            "collection of a fixed order, without augmentation, or give more memory"
        )


def _to_tensor(given: Any) -> Tensor:
    array = np.asarray(given)
    if array.dtype.kind not in "biufc":
        raise ValueError(f"samples must be numbers, got {array.dtype}")
    return torch.from_numpy(np.require(array, requirements=("C", "W")))


def _scatter_matrix(rows: _SampleReader) -> tuple[Tensor, Tensor]:
    """Return the lower triangle of X'X for the live features, and the squared length of each sample."""
    columns = rows.live.nonzero()[:, 0]
    matrix, squares = torch.zeros(len(columns), len(columns), dtype=torch.float64, device="cpu"), []
    for block in rows.read_columns(columns):
        centred = block - rows.mean[columns]
        _add_products(matrix, centred.T)
        squares.append(centred.square().sum(1))
    return matrix, torch.cat(squares)


def _gram_matrix(rows: _SampleReader) -> tuple[Tensor, Tensor]:
    """Return the lower triangle of XX', and its diagonal. Each pass over the samples adds as many features as fit."""
    piece = max(1, _CHUNK_NUMEL // rows.count)
    width = piece if rows.in_memory else max(1, int(rows.max_bytes / rows.dtype.itemsize / rows.count))
    columns = rows.live.nonzero()[:, 0]
    matrix = torch.zeros(rows.count, rows.count, dtype=torch.float64, device="cpu")
    room = torch.empty(rows.count, min(width, len(columns)), dtype=rows.dtype, device="cpu")
    for some in columns.split(width):
        held, done = room[:, : len(some)], 0
        for block in rows.read_columns(some):
            held[done : done + len(block)] = block
            done += len(block)
        for part, mean in zip(held.split(piece, 1), rows.mean[some].split(piece), strict=True):
            _add_products(matrix, part - mean)
    return matrix, matrix.diagonal()


def _add_products(matrix: Tensor, vectors: Tensor) -> None:
    """Add the products of all pairs of rows to the lower triangle, which is all that the decomposition reads."""
    for start in range(0, len(vectors), _BAND_ROWS):
        stop = start + _BAND_ROWS
        matrix[start:stop, :stop].addmm_(vectors[start:stop], vectors[:stop].T)
