"""`init_std` changes how fast scaled layers before a BatchNorm learn, and nothing else."""

import copy

import pytest
import torch
from torch import Tensor, nn

import structlearn
from structlearn import methods
from structlearn.pruning.rescale_after_cut import rescale_cut_layers
from structlearn.scala import Scaled, adopt, unscaled
from structlearn.structure import Plan, Structure

INPUTS = torch.randn(16, 2, 4, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
TARGETS = torch.arange(16) % 3


def network() -> nn.Module:
    torch.manual_seed(0)
    convolution = nn.Conv2d(2, 6, 3), nn.BatchNorm2d(6), nn.ReLU(), nn.Flatten()
    return nn.Sequential(*convolution, nn.Linear(24, 8), nn.ReLU(), nn.Linear(8, 3)).double()


def scaled(model: nn.Module) -> list[Scaled]:
    return [each for each in model.modules() if isinstance(each, Scaled)]


def effective(model: nn.Module) -> list[Tensor]:
    return [each.effective().detach() for each in scaled(model)]


@pytest.mark.parametrize(("batch_norm", "expected"), [(False, [0.1, 1, 1]), (True, [0.1, 0.1, 1])])
def test_only_layers_before_a_batch_norm_change_and_the_function_stays(batch_norm: bool, expected: list[float]) -> None:
    published, small = (adopt(network(), batch_norm=batch_norm, init_std=std) for std in (1, 0.1))
    assert [each.init_std for each in scaled(small)] == expected
    torch.testing.assert_close(effective(small), effective(published))
    plain = unscaled(small)
    torch.testing.assert_close(plain(INPUTS), published(INPUTS))
    assert not any(hasattr(each, "init_std") for each in plain.modules())


def test_it_equals_a_higher_learning_rate_in_these_layers_also_after_a_cut() -> None:
    results = []
    for std, lr in ((1, 10.0), (0.1, 0.1)):
        model = adopt(network(), batch_norm=True, init_std=std)
        hidden = [each.weight for each in scaled(model)[:2]]
        others = [each for each in model.parameters() if each not in set(hidden)]
        optimizer = torch.optim.SGD([{"params": hidden, "lr": lr}, {"params": others}], lr=0.1)
        structure = Structure(model, INPUTS[:2])
        for step in range(4):
            if step == 2:
                rescale_cut_layers(structure, structure.apply(Plan({"0": (4, 0, 2)}), optimizer), optimizer)
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(INPUTS), TARGETS).backward()
            optimizer.step()
        results.append(effective(model))
    assert len(results[0][0]) == 3
    torch.testing.assert_close(*results)


@pytest.mark.parametrize(
    "other", [methods.l2_penalty(), methods.group_lasso_penalty(), methods.variational()], ids=lambda each: each.name
)
def test_priors_follow_the_size_of_the_weights(other: methods.Method) -> None:
    losses = []
    for std in (1, 0.1):
        run = structlearn.prepare(network(), methods.scala(init_std=std), other, example=INPUTS[:2], samples=16, seed=0)
        run.optimizer()
        losses.append(run.loss(run.model(INPUTS), TARGETS).detach())
    torch.testing.assert_close(*losses, rtol=1e-5, atol=0)


def test_a_trained_model_is_scaled_as_published_with_a_warning() -> None:
    with pytest.warns(UserWarning, match="init_std: it has no effect on a trained model"):
        run = structlearn.prepare(network(), methods.scala(init_std=0.2), trained=True)
    assert [each.init_std for each in scaled(run.model)] == [1, 1, 1]


@pytest.mark.parametrize("std", [0, -1, float("nan")])
def test_a_size_that_is_not_positive_is_refused(std: float) -> None:
    with pytest.raises(ValueError, match="init_std"):
        adopt(network(), init_std=std)


def with_target(*others, trained=None, **options):
    scalp = methods.scalp(target={"flops": 0.5}, **options)
    return structlearn.prepare(network(), scalp, *others, example=INPUTS[:2], steps=24, seed=0, trained=trained)


def take_steps(run, steps):
    for _ in range(steps):
        run.loss(run.model(INPUTS), TARGETS).backward()
        run.active_optimizer.step()
        run.active_optimizer.zero_grad()
    return run.model.state_dict()


def test_scalp_with_a_target_starts_small_and_takes_auto_where_that_is_allowed():
    alone, named = with_target(), with_target(methods.auto(), init_std=0.1)
    for run in (alone, named):
        run.optimizer()
    torch.testing.assert_close(take_steps(alone, 13), take_steps(named, 13), rtol=0, atol=0)
    for run in (with_target(methods.ema()), with_target(proximal=True), with_target(trained=True)):
        assert isinstance(run.optimizer(), torch.optim.SGD)
    assert isinstance(with_target().optimizer(lr=0.5), torch.optim.SGD)


def test_a_state_from_the_earlier_defaults_continues_with_auto_or_exactly_with_sgd(caplog):
    earlier, same, default = with_target(init_std=1.0), with_target(), with_target()
    for run in (earlier, same):
        run.optimizer(torch.optim.SGD, lr=1)
    default.optimizer()
    take_steps(earlier, 9)
    for run in (same, default):
        run.load_state_dict(copy.deepcopy(earlier.state_dict()))
    assert caplog.text.count("trained without auto") == 1
    torch.testing.assert_close(default.model.state_dict(), earlier.model.state_dict(), rtol=0, atol=0)
    torch.testing.assert_close(take_steps(same, 6), take_steps(earlier, 6), rtol=0, atol=0)
    take_steps(default, 6)
    assert default.pruner.next_cut is None
    assert default.loss(default.export_model()(INPUTS), TARGETS) < 1
