"""Streams of random numbers: pure, apart from each other, and the same for ever."""

from itertools import product
from typing import get_args

import numpy as np
import pytest
import torch

from structlearn.torch_utils.seeding import PURPOSES, Purpose, make_generator, seed_for

# Old runs resume with these, and published results were drawn from them: a change here breaks both.
GOLDEN = {
    "init": (4334430513956379144, 7040822573648567177),
    "split": (2440950710608614359, 4469910593443292266),
    "subset": (8226343694796210948, 6919797921778749983),
    "order": (6619194650426729951, 5531457103240227586),
    "augment": (8366031049750315900, 5756196116686817975),
    "forward": (7076583287685412047, 2513191886174828697),
    "exchange": (337988958638385868, 1117203658659075632),
    "test": (8123779382384759428, 8324845688325797453),
}


@pytest.mark.parametrize("purpose", GOLDEN)
def test_seeds_never_change(purpose):
    assert (seed_for(0, purpose), seed_for(7, purpose, 3, 1)) == GOLDEN[purpose]


def test_streams_never_change():
    assert make_generator(5, "order", 2).permutation(8).tolist() == [7, 3, 1, 4, 6, 0, 5, 2]
    assert make_generator(0, "augment").integers(0, 2**32, 3).tolist() == [1438299428, 2202092316, 1374821094]
    assert make_generator(1, "init").random(2).tolist() == [0.27889896369369604, 0.5913021285392216]


def test_purposes_keep_their_places():
    assert PURPOSES[: len(GOLDEN)] == tuple(GOLDEN)
    assert get_args(Purpose) == PURPOSES


def test_no_two_purposes_seeds_or_keys_share_a_stream():
    seeds = [
        seed_for(seed, purpose, *keys)
        for seed, purpose in product(range(5), PURPOSES)
        for keys in [(), *product(range(4)), *product(range(4), repeat=2), *product(range(3), repeat=3)]
    ]
    assert len(set(seeds)) == len(seeds)


def test_a_seed_depends_on_nothing_else():
    expected = seed_for(3, "order", 1)
    torch.manual_seed(0)
    make_generator(3, "order", 1).random(100)
    assert seed_for(3, "order", 1) == expected
    assert make_generator(3, "order", 1).random() == make_generator(3, "order", 1).random()


def test_drawing_leaves_the_global_generators_alone():
    torch.manual_seed(0)
    before = torch.get_rng_state()
    make_generator(0, "init").random(10)
    assert torch.equal(torch.get_rng_state(), before)


def test_torch_takes_every_seed():
    for key in range(200):
        seed = seed_for(key, "init")
        assert 0 <= seed < 2**63
        assert torch.Generator().manual_seed(seed).initial_seed() == seed


def test_neighbouring_streams_are_unrelated():
    """Uniform numbers of neighbouring keys: their correlation is within four standard errors of none."""
    first, second = (make_generator(0, "order", key).random(10_000) for key in (1, 2))
    assert abs(np.corrcoef(first, second)[0, 1]) < 0.04


def test_an_unknown_purpose_is_an_error():
    with pytest.raises(ValueError, match="not in tuple"):
        seed_for(0, "typo")
