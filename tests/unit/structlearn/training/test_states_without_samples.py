"""No state dict of a user's loop holds training samples, and the average keeps its BatchNorm statistics."""

import io
from copy import deepcopy
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pack_sequence, pad_packed_sequence

import structlearn
from structlearn import methods
from structlearn.training.user_loop.made_up_inputs import made_up_arguments
from structlearn.training.user_loop.packed_state import unpack_methods_state

BATCHES = torch.randn(24, 32, 6, generator=torch.Generator().manual_seed(1)) * 3 + 2


def begin(*chosen, prepared=False):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 2))
    if not prepared:
        return model, structlearn.optimizer(model, *chosen, **({"steps": 40} if chosen else {})), None
    run = structlearn.prepare(model, methods.auto(), *chosen, example=torch.ones(2, 6), steps=40)
    return run.model, run.optimizer(), run


def train(model, optimizer, batches):
    model.train()
    for inputs in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), (inputs[:, 0] > 2).long()).backward()
        optimizer.step()


def to_bytes(state):
    file = io.BytesIO()
    torch.save(state, file)
    return file.getvalue()


def from_bytes(content):
    return torch.load(io.BytesIO(content), weights_only=True)


def assert_fitted(model, batches):
    """Compare the statistics with those of the first layer's outputs."""
    model.eval()
    outputs = nn.functional.linear(batches, model[0].weight, model[0].bias).detach()
    torch.testing.assert_close(model[1].running_mean, outputs.mean((0, 1)))
    torch.testing.assert_close(model[1].running_var, outputs.var(1).mean(0))


@pytest.mark.parametrize("prepared", [False, True])
@pytest.mark.parametrize("prunes", [False, True])
def test_no_state_holds_a_sample_and_eval_is_right_at_once(prunes, prepared):
    def chosen():
        return [methods.budget(parameters=0.5)] if prunes else []

    model, optimizer, run = begin(*chosen(), prepared=prepared)
    train(model, optimizer, BATCHES[:6])
    saved = to_bytes([model.state_dict(), optimizer.state_dict(), run and run.state_dict()])
    assert not any(sample.numpy().tobytes() in saved for sample in BATCHES.flatten(0, 1))

    resumed, resumed_optimizer, resumed_run = begin(*chosen(), prepared=prepared)
    weights, optimizer_state, run_state = from_bytes(saved)
    if prepared:
        resumed_run.load_state_dict(run_state)
    else:
        resumed_optimizer.load_state_dict(optimizer_state)
        resumed.load_state_dict(weights)
    torch.testing.assert_close(resumed.eval()(BATCHES[-1]), model.eval()(BATCHES[-1]), rtol=0, atol=0)
    if not prunes:
        assert_fitted(resumed, BATCHES[:6])


def test_statistics_survive_a_second_save_and_yield_to_new_samples():
    model, optimizer, _ = begin()
    train(model, optimizer, BATCHES[:10])
    for _ in range(2):
        weights, state = from_bytes(to_bytes([model.state_dict(), optimizer.state_dict()]))
        model, optimizer, _ = begin()
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
    assert_fitted(model, BATCHES[:10])
    saved_mean = model[1].running_mean.clone()
    train(model, optimizer, BATCHES[10:12])
    new_mean = model.eval()[0](BATCHES[10:12]).detach().mean((0, 1))
    torch.testing.assert_close(model[1].running_mean, 0.75 * saved_mean + 0.25 * new_mean)
    train(model, optimizer, BATCHES[12:20])
    assert_fitted(model, BATCHES[10:20])


def test_a_state_with_samples_loads_and_is_saved_without_them():
    model, optimizer, _ = begin()
    train(model, optimizer, BATCHES[:4])
    state = deepcopy(optimizer.state_dict())
    unpack_methods_state(state)
    (hook,) = [hook for hook in state["structlearn"]["acting"] if "statistics" in hook]
    hook.clear()
    hook["inputs"] = [[[[batch], {}], len(batch), batch.nbytes] for batch in BATCHES[:4]]
    resumed, resumed_optimizer, _ = begin()
    resumed.load_state_dict(model.state_dict())
    resumed_optimizer.load_state_dict(state)
    assert_fitted(resumed, BATCHES[:4])
    assert BATCHES[3, 0].numpy().tobytes() not in to_bytes(resumed_optimizer.state_dict())


def test_made_up_arguments_keep_the_form_and_no_sample():
    tokens, features = torch.tensor([[7, 8, 9], [4, 5, 0]]), BATCHES[0]
    packed = pack_sequence([features[:3], features[3:5]])
    graph = SimpleNamespace(x=features, edges=torch.eye(3).to_sparse())
    named = {"lengths": torch.tensor([3, 2]), "offsets": torch.tensor([0, 2, 4]), "mode": "sum", "texts": ["a", "b"]}
    (new_tokens, new_packed, new_graph), new = made_up_arguments([[tokens, packed, graph], named])
    assert new_tokens.tolist() == [[1, 1, 1], [1, 1, 1]]
    assert pad_packed_sequence(new_packed)[1].tolist() == [3, 2]
    assert not torch.isin(torch.cat([new_packed.data, new_graph.x]), features).any()
    assert (new_graph.x.shape, new_graph.edges.shape, new_graph.edges.layout) == ((32, 6), (3, 3), torch.sparse_coo)
    assert graph.x is features
    assert (new["lengths"].tolist(), new["offsets"].tolist()) == ([3, 3], [0, 4, 4])
    assert (new["mode"], new["texts"]) == ("sum", ["text", "text"])
