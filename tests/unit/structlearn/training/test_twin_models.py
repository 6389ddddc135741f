"""A script's own copies of a model that is pruned: targets and averages follow, teachers and baselines do not."""

from copy import deepcopy

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import structlearn

X = torch.randn(6, 5, generator=torch.Generator().manual_seed(0))


def create():
    class Values(nn.Sequential):  # so that no other test's model is its twin
        pass

    return Values(nn.Linear(5, 24), nn.Tanh(), nn.Linear(24, 3))


def begin(model, steps=30):
    return structlearn.optimizer(model, structlearn.methods.budget(flops=0.5), steps=steps)


def step(optimizer, *models):
    sum(model(X).square().mean() for model in models).backward()
    optimizer.step()
    optimizer.zero_grad()


def mix(target, model, share=0.005):
    for old, new in zip(target.parameters(), model.parameters(), strict=True):
        old.data.copy_(share * new.data + (1 - share) * old.data)


def test_each_habit_of_updating_works_and_other_copies_keep_their_weights(caplog):
    model = create()
    zipped, mixed, loading, late, best, teacher = (deepcopy(model) for _ in range(6))
    averaged = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9999))
    optimizer, taught = begin(model), teacher(X)
    for number in range(14):
        step(optimizer, model)
        torch.testing.assert_close(zipped[0].weight, model[0].weight, atol=0.2, rtol=0)  # the same units
        mix(zipped, model, 0.9)
        averaged.update_parameters(model)
        state = model.state_dict()
        mixed.load_state_dict({name: old.lerp(state[name], 0.005) for name, old in mixed.state_dict().items()})
        loading.load_state_dict(state)
        if number in (0, 5):
            best.load_state_dict(state)
            kept = best(X)
        assert torch.equal(best(X), kept)
    late.load_state_dict(state)
    assert {other[0].out_features for other in (model, zipped, mixed, loading, averaged.module)} == {12}
    assert torch.equal(late(X), model.eval()(X))
    assert torch.equal(teacher(X), taught)
    assert caplog.text.count("the script updates another Values") == 3


def test_a_baseline_that_trains_beside_the_model_stays_whole_with_its_average(caplog):
    model = create()
    baseline, average = deepcopy(model), deepcopy(model)
    optimizer, other = begin(model), torch.optim.SGD(baseline.parameters(), lr=0.1)
    for _ in range(6):
        step(optimizer, model)
        assert "Updates in place will fail" in caplog.text
        step(other, baseline)
        mix(average, baseline)
    assert model[0].out_features < baseline[0].out_features == average[0].out_features == 24


def test_a_target_follows_a_resumed_training():
    model = create()
    fresh, target, optimizer = deepcopy(model), deepcopy(model), begin(model, 200)
    for _ in range(82):
        if fresh is not None and model[0].out_features < 24:  # right after the first cut
            weights, state = deepcopy((model.state_dict(), optimizer.state_dict()))
            target = structlearn.load_pruned(target.state_dict(), deepcopy(fresh), example=X)
            model, fresh = fresh, None
            optimizer = begin(model, 200)
            model.load_state_dict(weights)
            optimizer.load_state_dict(state)
        step(optimizer, model)
        mix(target, model)
    assert target[0].out_features == 12


def test_a_resumed_training_takes_none_of_its_own_copies_for_a_twin(caplog):
    model = create()
    optimizer = begin(model)
    for _ in range(4):
        step(optimizer, model)
        weights, state = model.state_dict(), optimizer.state_dict()
        model = create()
        optimizer = begin(model)
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
    assert "another" not in caplog.text


def test_the_target_of_one_of_several_modules_loads_its_pruned_weights(caplog):
    models = [create(), create()]
    targets, optimizer = deepcopy(models), begin(models)
    for _ in range(6):
        step(optimizer, *models)
        assert "Updates in place will fail" in caplog.text
        for target, model in zip(targets, models, strict=True):
            target.load_state_dict(model.state_dict())
    assert sum(target[0].out_features for target in targets) < 48
