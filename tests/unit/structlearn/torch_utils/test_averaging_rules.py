"""Constants survive mixing, whether they are checked alone or together."""

import pytest
import torch

from structlearn.torch_utils import averaging_rules


@pytest.mark.parametrize("joined_numel", [0, 2, 100])
@pytest.mark.parametrize("sent", [torch.float32, torch.bfloat16])
def test_each_tensor_is_judged_as_a_whole_and_apart_from_its_neighbors(joined_numel, sent, monkeypatch):
    monkeypatch.setattr(averaging_rules, "_MAX_JOINED_NUMEL", joined_numel)
    constants = [torch.tensor([0.1, -torch.inf]), torch.randn(2, 3).T, torch.tensor(0.3).double(), torch.empty(0)]
    statistic = torch.tensor([1.0, 2.0, 3.0])
    tensors = [constant.clone() for constant in constants]
    others = [constant.to(sent) for constant in constants]
    with averaging_rules.keeping_constants([statistic, *tensors], [torch.tensor([1, 4, 3], dtype=sent), *others]):
        torch.foreach.add_([statistic, *tensors], 1)
        statistic[2] = torch.nan
    assert statistic.tolist() == [2, 3, 3]
    assert all(map(torch.equal, tensors, constants, strict=True))
