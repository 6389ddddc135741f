"""Sizes as users write them."""

import numpy as np
import pytest

from structlearn.arguments.sizes import parse_size


@pytest.mark.parametrize(
    ("measure", "spellings", "value", "relative"),
    [
        ("flops", [0.25, "0.25", ".25", "25%", "25 %", "2.5e-1", np.float32(0.25)], 0.25, True),
        ("flops", [1, 1.0, "100%"], 1.0, True),
        ("flops", [2e7, 20_000_000, "20M", "20 MFLOPs", "0.02G", "2e7", "20_000k", "20,000,000 FLOPs"], 2e7, False),
        ("parameters", ["1.5B", "1500M params", "1,500M", "1.5e9 parameters"], 1.5e9, False),
        ("latency", ["0.5ms", "500us", "500 µs", "500μs", "5e-4 s"], 5e-4, False),
    ],
)
def test_spellings_of_one_size(measure, spellings, value, relative):
    for each in spellings:
        assert parse_size(measure, each) == (measure, pytest.approx(value), relative)


@pytest.mark.parametrize("measure", ["flops", "parameters", "latency"])
@pytest.mark.parametrize(
    "given",
    [0, -0.5, "0%", "150%", "0,25", "0,250", "1,5M", "", "half", "2 hours", True, None, np.nan, np.inf, 10**400],
)
def test_anything_else_is_refused_with_examples(measure, given):
    with pytest.raises(ValueError, match=r"such as 0\.25, or an amount such as"):
        parse_size(measure, given)
