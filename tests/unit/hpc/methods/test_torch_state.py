"""State that goes from one kind of device to another."""

import torch
from torch import nn

from structlearn.hpc.methods.torch_state import get_rng_states, load_optimizer_state, set_rng_states
from structlearn.torch_utils.combined_optimizer import CombinedOptimizer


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


def stepped_adam(dtype):
    weight = nn.Parameter(torch.ones(3, dtype=dtype))
    weight.grad = torch.full_like(weight, 0.1)
    optimizer = torch.optim.Adam([weight])
    optimizer.step()
    return optimizer, weight


def test_the_state_of_torchs_optimizer_takes_the_dtype_of_its_parameter_without_a_warning():
    saved, _ = stepped_adam(torch.float32)
    optimizer, weight = stepped_adam(torch.bfloat16)
    load_optimizer_state(optimizer, saved.state_dict())
    assert optimizer.state[weight]["exp_avg"].dtype == torch.bfloat16
    optimizer.step()


def test_the_state_of_a_combined_optimizer_keeps_its_dtype_at_any_depth_without_a_warning():
    saved, saved_weight = stepped_adam(torch.bfloat16)
    precise = torch.full((3,), 1 / 3)
    saved.state[saved_weight].update(master=precise, factors=[precise])
    part, weight = stepped_adam(torch.bfloat16)
    load_optimizer_state(CombinedOptimizer([part]), CombinedOptimizer([saved]).state_dict())
    torch.testing.assert_close(part.state[weight]["master"], precise, rtol=0, atol=0)
    torch.testing.assert_close(part.state[weight]["factors"], [precise], rtol=0, atol=0)
