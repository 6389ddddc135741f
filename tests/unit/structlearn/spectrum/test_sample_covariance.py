"""The sample covariance by each of its ways, against numpy."""

import weakref

import numpy as np
import pytest
import torch

from structlearn import spectrum
from structlearn.spectrum import sample_covariance


def normal(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(0))


class Read:
    """Blocks that are made anew in each pass; it counts the passes, and the most blocks that were alive at once."""

    def __init__(self, x, change=lambda x, _: x):
        self.x, self.change, self.passes, self.alive = x, change, 0, 0

    def __iter__(self):
        self.passes += 1
        given = []
        for block in self.change(self.x, self.passes).split(7):
            given.append(weakref.ref(fresh := block.clone()))
            self.alive = max(self.alive, sum(each() is not None for each in given))
            yield fresh


@pytest.mark.parametrize("centre", [True, False])
@pytest.mark.parametrize(("count", "p", "passes"), [(300, 270, 2), (270, 300, 1 + 4)])
def test_all_ways_give_numpys_eigenvalues(count, p, passes, centre):
    x = normal(count, p) + 100
    rows = x.double().numpy()
    matrix = np.cov(rows.T) if centre else rows.T @ rows / count
    wanted = pytest.approx(np.linalg.eigvalsh(matrix)[::-1], rel=1e-6, abs=1e-8)
    held, again = Read(x), Read(x)
    for data, memory in ((x, 1), (rows, 1e-9), (iter(x.split(50)), 1), (held, 1), (again, 1e-4)):
        found = spectrum.estimate(data, "sample", centre=centre, memory_gb=memory)
        assert (found.eigenvalues, found.rank, found.samples) == (wanted, 270 - (centre and count < p), count)
    assert (held.passes, again.passes) == (1, passes)
    assert again.alive <= 3
    np.testing.assert_allclose(spectrum.covariance(x, "sample", centre=centre), matrix, atol=1e-7)


def test_with_far_more_features_than_samples_the_unseen_directions_get_their_variance():
    found = spectrum.estimate(normal(30, 100_000))
    assert (len(found.eigenvalues), found.rank) == (100_000, 29)
    assert found.eigenvalues[-1] == pytest.approx(1, rel=0.2)


def test_other_types_and_layouts_are_taken_and_left_as_they_are():
    x = np.random.default_rng(0).integers(0, 9, (30, 4))
    wanted, frozen = spectrum.estimate(x).eigenvalues, x.astype(float)
    frozen.flags.writeable = False
    tensor = torch.tensor(frozen, requires_grad=True)
    for other in (x[::-1], frozen, tensor, tensor.bfloat16(), x.astype(np.uint8), [x[:0], x[:9], x[9:]]):
        assert spectrum.estimate(other).eigenvalues == pytest.approx(wanted)
    assert tensor.tolist() == x.tolist()


def test_blocks_may_use_the_same_memory():
    x, room = normal(40, 3), torch.empty(10, 3)
    found = spectrum.estimate(room.copy_(block) for block in x.split(10))
    assert found.eigenvalues == pytest.approx(spectrum.estimate(x).eigenvalues)


@pytest.mark.parametrize(
    ("data", "options", "told"),
    [
        (normal(12, 3), {}, r"12 sample\(s\), but an estimate needs 13"),
        ([], {}, "got 0 sample"),
        (normal(20), {}, r"matrices \(samples, features\)"),
        (normal(20, 0), {}, "matrices"),
        (normal(20, 3) * 1j, {}, "real"),
        (np.full((20, 3), "a"), {}, "must be numbers"),
        ([normal(20, 3), normal(20, 4)], {}, "of 3 and of 4 features"),
        (normal(20, 3).index_fill(0, torch.tensor(17), torch.inf), {}, "sample 17 has a value"),
        (normal(20, 3).double() * 1e200, {}, "too large"),
        (normal(20, 3).double() * 1e-200, {}, "too small"),
        (normal(20, 3), {"estimator": "analytic"}, "did you mean 'analytical'"),
        (normal(20, 3), {"memory_gb": 0}, "memory_gb must be above 0"),
        (iter([normal(20, 3)]), {"memory_gb": 1e-9}, "cannot be read again"),
        (Read(normal(20, 30), lambda x, turn: x.roll(turn, 0)), {"memory_gb": 1e-6}, "were others"),
        (Read(normal(28, 3), lambda x, turn: x[: 35 - 7 * turn]), {"memory_gb": 1e-9}, "were others"),
    ],
)
def test_bad_samples_are_refused(data, options, told):
    with pytest.raises(ValueError, match=told):
        spectrum.estimate(data, **options)


def test_matrices_that_are_too_large_are_refused(monkeypatch):
    monkeypatch.setattr(sample_covariance, "MAX_MATRIX_SIDE", 20)
    with pytest.raises(ValueError, match="take at most 20 of one of them"):
        spectrum.estimate(normal(21, 21))
    with pytest.raises(ValueError, match="a whole covariance may have 20"):
        spectrum.covariance(normal(15, 21))
