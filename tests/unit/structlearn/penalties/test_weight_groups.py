"""Sums over groups in a fixed order, as devices other than the CPU need them."""

import pytest
import torch

from structlearn.penalties.weight_groups import Entries, Groups


@pytest.mark.parametrize("seed", range(20))
def test_sums_in_order_are_the_sums(seed):
    chance = torch.Generator().manual_seed(seed)
    count = int(torch.randint(1, 9, (), generator=chance))
    rows = [int(each) for each in torch.randint(1, 30, (3,), generator=chance)]
    index = [torch.randint(count, (each,), generator=chance) for each in rows]  # some groups are empty
    groups = Groups([Entries((0,))] * 3, index, count, torch.ones(count))
    tensors = [torch.randn(each, 5, generator=chance, dtype=torch.float64) for each in rows]
    lines = torch.cat([each.sum(1) for each in tensors])
    expected = torch.zeros(count, dtype=torch.float64).index_add(0, torch.cat(index), lines)
    torch.testing.assert_close(groups.in_order(lines), expected)
    torch.testing.assert_close(groups.in_order(lines), groups.sums(tensors))


def test_they_have_the_same_bits_whatever_order_a_device_would_add_in():
    """1e8 + 1 - 1e8 is 0 or 1 in float32, by the order; a device's atomic additions have none."""
    index = [torch.tensor([0, 1, 0, 0])]
    groups = Groups([Entries((0,))], index, 2, torch.ones(2))
    lines = torch.tensor([1e8, 3.0, 1.0, -1e8])
    assert len({groups.in_order(lines).tolist()[0] for _ in range(5)}) == 1
    assert groups.in_order(lines)[1] == 3
