"""State that goes from one kind of device to another."""

import torch
from torch import nn

from structlearn.hpc.methods.torch_state import get_rng_states, load_optimizer_state, set_rng_states


def test_a_run_begun_on_a_cpu_goes_on_where_there_is_a_device(monkeypatch):
    """The device keeps the state that its seed gave it: the checkpoint has none for it."""
    set_on = []
    monkeypatch.setattr(torch.cuda, "set_rng_state", lambda *given: set_on.append(given))
    states = get_rng_states(torch.device("cpu"))
    set_rng_states(states, torch.device("cuda"))
    assert set_on == []
    set_rng_states({**states, "cuda": states["cpu"]}, torch.device("cuda"))
    assert len(set_on) == 1


def test_options_of_a_device_stay_those_of_the_device():
    """Adagrad is fused on a CPU, and cannot be on a CUDA device."""
    model = nn.Linear(3, 2)
    on_cpu = torch.optim.Adagrad(model.parameters(), lr=0.1, fused=True)
    model(torch.ones(1, 3)).sum().backward()
    on_cpu.step()
    elsewhere = torch.optim.Adagrad(model.parameters(), lr=0.3, foreach=True)
    load_optimizer_state(elsewhere, on_cpu.state_dict())
    (group,) = elsewhere.param_groups
    assert (group["fused"], group["foreach"], group["lr"]) == (None, True, 0.1)
    assert torch.equal(elsewhere.state[model.weight]["sum"], on_cpu.state[model.weight]["sum"])
    elsewhere.step()
