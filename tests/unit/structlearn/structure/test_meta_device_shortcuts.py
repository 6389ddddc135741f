"""The quick ways of a trace give what the general ones do: results on the meta device, copies, classes of labels."""

import numpy as np
import pytest
import torch
from torch import nn

from structlearn.structure.label_tracker import FIRST_FREE_LABEL, LabelUnionFind
from structlearn.structure.meta_device_shortcuts import OperatorRunner
from structlearn.torch_utils.model_copy import copy_model

aten = torch.ops.aten


def test_results_on_the_meta_device_are_new_tensors_like_those_of_torch():
    x, weight = torch.empty(2, 4, 6, 6, device="meta"), torch.empty(5, 4, 3, 3, device="meta")
    last = x.contiguous(memory_format=torch.channels_last)
    calls = [(aten.relu.default, (each,)) for each in (x, last)]
    calls += [(aten.add.Tensor, pair) for pair in ((x, x), (last, last), (x[:1], x), (x, x.double()), (x, 1.0))]
    calls += [
        (aten.convolution.default, (each, weight, None, [stride] * 2, [0, 0], [1, 1], False, [0, 0], 1))
        for each in (x, last, x[:1])
        for stride in (1, 2)
    ]
    results = OperatorRunner()
    for func, args in calls:
        first, again, right = results.of(func, args, {}), results.of(func, args, {}), func(*args)
        assert first is not again
        assert len({(each.shape, each.stride(), each.dtype, each.device) for each in (first, again, right)}) == 1


@pytest.mark.parametrize("device", [None, "meta"])
def test_a_copy_keeps_ties_and_shares_nothing_with_the_network(device):
    twice = nn.ReLU()
    model = nn.Sequential(nn.Linear(3, 3), twice, nn.Linear(3, 3, bias=False), twice, nn.BatchNorm1d(3))
    model[2].weight, model[2].notes = model[0].weight, [1]
    other = copy_model(model, device)
    assert repr(other) == repr(model)
    assert other[1] is other[3]
    assert other[2].weight is other[0].weight is not model[0].weight
    for old, new in zip(model.modules(), other.modules(), strict=True):
        assert (old.training, new.training) == (True, False)
        for key, value in vars(old).items():
            assert not isinstance(value, dict | set | list) or vars(new)[key] is not value


def test_labels_with_several_partners_are_united_as_pair_by_pair():
    chance, same = np.random.default_rng(0), LabelUnionFind()
    labels = same.fresh(80)
    classes = labels.copy()
    for partners in (20, 1, 20):
        one, other = chance.choice(labels, 20), chance.choice(labels, partners)
        same.unite(one, other)
        for pair in np.stack(np.broadcast_arrays(one, other), 1):
            low, high = sorted(classes[pair - FIRST_FREE_LABEL])
            classes[classes == high] = low
        assert same.find(labels).tolist() == classes.tolist()
