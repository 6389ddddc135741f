"""Label smoothing against torch's own."""

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, one_hot

import structlearn
from structlearn import methods as m
from structlearn.regularizers import LabelNoise, LabelSmoothing


@pytest.fixture(autouse=True)
def _seed() -> None:
    torch.manual_seed(0)


def network(*, convolution: bool = False) -> nn.Sequential:
    return nn.Sequential(nn.Conv2d(3, 5, 1) if convolution else nn.Linear(3, 5))


CASES = {
    "classes": (network(), (7, 3), torch.randint(5, (7,))),
    "classes, some ignored": (network(), (7, 3), torch.tensor([0, -100, 4, 1, -100, 2, 2])),
    "a map": (network(convolution=True), (2, 3, 4, 6), torch.randint(5, (2, 4, 6))),
    "probabilities": (network(), (7, 3), torch.rand(7, 5).softmax(-1)),
}


@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize("rate", [0.0, 0.1, 0.7])
def test_loss_and_gradient_are_those_of_torchs_label_smoothing(name: str, rate: float) -> None:
    model, shape, targets = CASES[name]
    x = torch.randn(shape)
    run = structlearn.prepare(model, m.label_smoothing(rate=rate))
    run.optimizer()
    found = run.loss(run.model(x), targets)
    wanted = cross_entropy(model(x), targets, label_smoothing=rate)
    torch.testing.assert_close(found, wanted)
    ours, theirs = (
        torch.autograd.grad(loss, each.parameters())  # of two networks, as prepare has made a copy
        for loss, each in ((found, run.model), (wanted, model))
    )
    torch.testing.assert_close(ours, theirs)


def test_each_place_of_a_sequence_is_smoothed() -> None:
    model, x, targets = network(), torch.randn(4, 6, 3), torch.randint(5, (4, 6))
    run = structlearn.prepare(model, m.label_smoothing(rate=0.2), task="sequence")
    run.optimizer()
    wanted = cross_entropy(model(x).flatten(0, 1), targets.flatten(), label_smoothing=0.2)
    torch.testing.assert_close(run.loss(run.model(x), targets), wanted)
    run.model.eval()
    torch.testing.assert_close(
        run.loss(run.model(x).detach(), targets), cross_entropy(model(x).flatten(0, 1), targets.flatten())
    )


def test_one_head_of_alrao_learns_from_torchs_loss() -> None:
    model, x, targets = network(), torch.randn(8, 3), torch.randint(5, (8,))
    run = structlearn.prepare(model, m.alrao(heads=1), m.label_smoothing(rate=0.3))
    run.optimizer()
    loss = run.loss(run.model(x), targets)
    wanted = cross_entropy(model(x), targets, label_smoothing=0.3)
    torch.testing.assert_close(loss, wanted)
    loss.backward()
    wanted.backward()
    torch.testing.assert_close(run.model.heads.weight.grad[0], model[0].weight.grad)


def test_smoothing_and_noise_may_be_in_any_order() -> None:
    model, targets = network(), torch.randint(5, (40,))
    both = [LabelNoise(model, 0.5), LabelSmoothing(model, 0.2)]

    def after(order: list[LabelNoise | LabelSmoothing]) -> Tensor:
        torch.manual_seed(1)
        made = targets
        for each in order:
            made = each.targets(made)
        return made

    assert torch.equal(after(both), after(both[::-1]))
    assert not torch.equal(after(both).argmax(-1), targets)


def test_evaluation_has_the_right_labels() -> None:
    model, targets = network(), torch.randint(5, (4,))
    smoothing = LabelSmoothing(model)
    torch.testing.assert_close(smoothing.targets(targets), 0.9 * one_hot(targets, 5) + 0.02)
    model.eval()
    assert smoothing.targets(targets) is targets
    model.train()
    smoothing.remove()
    assert smoothing.targets(targets) is targets


def test_what_has_no_classes_is_refused() -> None:
    with pytest.raises(ValueError, match="label_smoothing does not suit this model: it is for classes"):
        structlearn.prepare(network(), m.label_smoothing(), task="regression")
    with pytest.raises(ValueError, match="at least 2 classes, got 1"):
        LabelSmoothing(nn.Sequential(nn.Linear(3, 1)))
    for targets in (torch.randn(4, 5).cpu(), torch.rand(4), torch.rand(4, 3)):  # signs are read only on the CPU
        with pytest.raises(ValueError, match="a probability for each of 5 classes"):
            LabelSmoothing(network()).targets(targets)
