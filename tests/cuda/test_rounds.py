"""The operators that a compressed round takes on a GPU, against those that it takes on a CPU."""

import pytest
import torch

from structlearn.hpc.exchange.compressed.codecs import CODECS
from structlearn.hpc.exchange.compressed.rounds import Rounds
from tests.support.random_passes import PASSES, run_pass

pytestmark = pytest.mark.gpu


@pytest.mark.parametrize("compress", CODECS)
@pytest.mark.parametrize("name", PASSES)
def test_a_pass_differs_from_the_cpus_only_by_rounding(name, compress):
    rounds = Rounds(CODECS[compress])
    for seed in range(10):
        found, expected = (run_pass(name, rounds, seed, device, awkward=False) for device in ("cuda", "cpu"))
        for ours, theirs in zip(found, expected, strict=True):
            differs = ~torch.isclose(ours, theirs, rtol=1e-5, atol=1e-5)
            assert differs.sum() <= 3  # a last bit can decide how a number is rounded to 16 bits or fewer


@pytest.mark.parametrize("compress", ["sign", "int4"])
def test_a_fused_multiply_add_would_decode_to_the_same_bits(compress):
    codec = CODECS[compress]
    rows = torch.randint(256, (255, codec.block_bytes), dtype=torch.uint8)
    rows[:, 0] = torch.arange(255)
    decoded = codec.unpack(rows.cuda())
    assert torch.equal((decoded.values.double() * decoded.scales.double()).cpu(), codec.decode(rows).double())
