"""One update for all layers gives the averages of an update for each."""

import copy

import pytest
import torch
from torch import nn

from structlearn.regularizers import Shade


def twins():
    maps = nn.Conv1d(2, 19, 3), nn.ReLU(), nn.Conv1d(19, 5, 3), nn.ReLU(), nn.Flatten()
    model = nn.Sequential(*maps, nn.Linear(15, 37), nn.ReLU())
    Shade(model, torch.randn(2, 2, 7), strength=0.1)
    return model, copy.deepcopy(model)


def test_calling_the_model_equals_calling_its_layers():
    whole, layers = twins()
    for batch in torch.randn(5, 6, 2, 7):
        whole(batch)
        layers.forward(batch)  # without the model's hooks
        for rectifier in (layers[1], layers[3], layers[6]):
            rectifier.shade.begin()
    assert (whole[6].shade[0].present != 0.5).all()
    torch.testing.assert_close(whole.state_dict(), layers.state_dict())


def test_a_failed_forward_pass_leaves_no_update_for_later():
    whole, layers = twins()
    too_long = torch.randn(6, 2, 9)
    for call in (whole, layers.forward):
        with pytest.raises(RuntimeError, match="shapes"):
            call(too_long)
    torch.testing.assert_close(whole.state_dict(), layers.state_dict())


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # torch's own, when it traces an autograd function
def test_a_compiled_model_updates_its_averages_in_one_graph():
    compiled, eager = twins()
    batch = torch.randn(6, 2, 7)
    torch.compile(compiled, backend="eager", fullgraph=True)(batch)
    eager(batch)
    torch.testing.assert_close(compiled.state_dict(), eager.state_dict())
