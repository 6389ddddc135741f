"""What Alrao's model and optimizer declare, beside the answers for a user's own."""

import pytest
import torch
from torch import nn

from structlearn import alrao
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.optimizer_traits import optimizer_traits


def mlp():
    return nn.Sequential(nn.Linear(3, 4), nn.ReLU(), nn.Linear(4, 2))


def test_attributes_of_a_users_model_and_optimizer_are_not_taken_for_traits():
    model = mlp()
    model.model, model.head, model.own_loss, model.has_heads = mlp(), mlp(), nn.MSELoss(), True
    traits = model_traits(model)
    assert traits.model is traits.single_model() is model
    assert (traits.head, traits.own_loss, traits.has_heads) == (None, None, False)
    with pytest.raises(ValueError, match="single output layer"):
        traits.keep_head(0)
    optimizer = torch.optim.Adamax(model.parameters())
    optimizer.is_elementwise = True
    assert not optimizer_traits(optimizer).is_elementwise


def test_the_traits_follow_the_removal_of_heads():
    model, optimizer = alrao.adopt(mlp(), heads=3)
    traits = model_traits(model)
    traits.keep_head(2, optimizer)
    assert (traits.kept_head, traits.best_head(), traits.best_head_weight()) == (2, 0, pytest.approx(1))
    assert traits.summed_tensors()[0] is model.evidence
    assert traits.head_parameters()["2.weight"] is model.get_parameter(traits.name_prefix + "2.weight")
    fresh = alrao.Alrao(mlp(), heads=3)
    model_traits(fresh).resize_for(model.state_dict())
    fresh.load_state_dict(model.state_dict())


def test_a_rank_keeps_its_rates_when_it_loads_the_state_of_another():
    mine, other, expected = (alrao.adopt(mlp(), seed=seed)[1] for seed in (0, 1, 0))
    state = optimizer_traits(mine).rank_state()
    mine.load_state_dict(other.state_dict())
    optimizer_traits(mine).load_rank_state(state)
    torch.testing.assert_close(mine.rates, expected.rates, rtol=0, atol=0)
