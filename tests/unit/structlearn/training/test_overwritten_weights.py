"""A script copies its EMA into the model to save it."""

import pytest
import torch

from tests.unit.structlearn.training.test_one_line import BUDGET, Net, assert_same, batch, trained


def overwrite(model):
    other = Net(seed=1)
    for weight, value in zip(model.parameters(), other.parameters(), strict=True):
        weight.data.copy_(value)
    return other


@pytest.mark.parametrize("read", ["state_dict", "eval"])
def test_weights_that_are_written_in_training_mode_get_one_warning(read, caplog):
    model, _ = trained()
    model.state_dict()
    overwrite(model)
    for _ in range(2):
        getattr(model, read)()
    assert caplog.text.count("have been overwritten") == 1


def test_after_optimizer_eval_they_are_saved_as_they_are(caplog):
    model, optimizer = trained()
    optimizer.eval()
    with torch.no_grad():
        model(batch())  # diffusers draws samples in training mode
    optimizer.state_dict()
    other = overwrite(model)
    assert_same(model.head.state_dict(), other.head.state_dict())
    model.train().state_dict()
    assert "overwritten" not in caplog.text


def test_a_cut_a_cast_and_a_load_get_no_warning(caplog):
    trained(BUDGET, stop=6)[0].state_dict()
    model, _ = trained()
    model.double().state_dict()
    model.load_state_dict(Net(seed=1).state_dict())
    model.state_dict()
    assert "overwritten" not in caplog.text
