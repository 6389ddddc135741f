"""`plain`: a copy of a model in standard layers."""

import pytest
import torch
from torch import nn

from structlearn.training.plain import plain


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_a_model_with_the_hook_based_weight_norm_is_copied():
    model, x = nn.Sequential(nn.utils.weight_norm(nn.Linear(3, 2))), torch.randn(4, 3)
    assert torch.equal(plain(model)(x), model(x))
