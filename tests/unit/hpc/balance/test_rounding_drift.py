"""How far a replica is from that of rank 0."""

import math

import pytest
import torch

from structlearn.hpc.balance.rounding_drift import adopt_first_replica
from structlearn.hpc.comm.single_process import SingleProcess


@pytest.mark.parametrize(
    ("first", "own", "expected"),
    [
        ([3.0, 4.0], [3.0, 4.5], 0.1),
        ([3.0, 4.0], [3.0, math.nan], math.inf),
        ([3.0, math.inf], [3.0, 4.0], math.inf),
        ([3.0, math.nan], [3.0, -math.nan], 0.0),
    ],
)
def test_the_drift_is_relative_and_hides_no_divergence_of_one_rank(first, own, expected):
    class Receiver(SingleProcess):
        def broadcast_(self, values, label, root=0):
            values.copy_(torch.tensor(first).view(torch.uint8))

    weight = torch.tensor(own)
    assert adopt_first_replica({"network": {"parameters": {"weight": weight}}}, Receiver()) == pytest.approx(expected)
    torch.testing.assert_close(weight, torch.tensor(first), equal_nan=True)
