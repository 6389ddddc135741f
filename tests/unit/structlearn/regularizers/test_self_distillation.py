"""`budget` distills from the uncut model."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint

import structlearn
from structlearn import methods as m
from structlearn.interfaces.process_group import Collectives
from structlearn.regularizers import feature_matching, self_distillation
from structlearn.regularizers.self_distillation import find_self_distillation

X = torch.randn(32, 12, generator=torch.Generator().manual_seed(0))
Y = X[:, :4].argmax(1)
STEPS = 24


def network(*, trained_head=True):
    """Return a model whose output layer has one strong direction, as training leaves it, or is new."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(12, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 4))
    if trained_head:
        model[3].weight.data += 0.3 * torch.randn(4, 1) * torch.randn(64)
    return model


class Checkpointed(nn.Sequential):
    def forward(self, x):
        return checkpoint(super().forward, x, use_reentrant=False)


def prepared(model, *others, distill=None, **options):
    options = {"example": X[:2], "steps": STEPS, "trained": True} | options
    run = structlearn.prepare(model, m.budget(flops=0.5, distill=distill), *others, **options)
    run.optimizer()
    return run


def train(run, steps=STEPS, loss=None):
    for _ in range(steps):
        (loss or run.loss)(run.model(X), Y).backward()
        run.active_optimizer.step()
        run.active_optimizer.zero_grad()
    return run.model.state_dict()


def teacher_of(run):
    distillation = find_self_distillation(run.regularizers)
    return distillation and distillation.teacher


@pytest.fixture
def _full_weight(monkeypatch):
    """Let the teacher count fully: that of `network` knows nothing of the targets."""
    monkeypatch.setattr(self_distillation, "SHARPNESS", 0.0)


def assert_equal(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=0)


@pytest.mark.usefixtures("_full_weight")
def test_a_pretrained_model_learns_from_its_initial_weights_as_from_a_given_teacher(monkeypatch):
    monkeypatch.setattr(feature_matching, "INITIAL_WEIGHT", 0.0)
    run = prepared(network())
    weights = train(run)
    assert_equal(weights, train(prepared(network(), m.distill(teacher=network()))))
    assert_equal(teacher_of(run).state_dict(), network().state_dict())
    assert not torch.equal(weights["3.bias"], train(prepared(network(), distill=False))["3.bias"])
    exported = run.export_model()
    assert exported[0].out_features < 64
    assert not exported._forward_hooks


@pytest.mark.usefixtures("_full_weight")
@pytest.mark.parametrize("form", ["plain", "compiled", "checkpointed"])
def test_the_remaining_units_are_pulled_to_the_teachers_by_a_term_that_falls_to_zero(form, monkeypatch):
    model = network()
    run = prepared(Checkpointed(*model) if form == "checkpointed" else model)
    for steps, remaining in ((STEPS // 2, 0.5), (STEPS // 2, 0.0), (3, 0.0)):
        train(run, steps)
        forward = torch.compile(run.model, backend="eager", fullgraph=True) if form == "compiled" else run.model
        loss = run.loss(forward(X), Y)
        with monkeypatch.context() as patch:
            patch.setattr(feature_matching, "INITIAL_WEIGHT", 0.0)
            expected = run.loss(run.model(X), Y)
        target = network().eval()[:3](X)[:, run.structure.plan.keep["0"]].detach()
        features = nn.Sequential(*list(run.model)[:3])(X)
        expected = expected + 15 * remaining * ((features - target).square().sum() / target.square().sum()).log1p()
        torch.testing.assert_close(loss, expected)
        torch.testing.assert_close(*(torch.autograd.grad(each, run.model[0].weight) for each in (loss, expected)))


@pytest.mark.parametrize("others", [(), (m.auto(),)], ids=["sgd", "auto"])
def test_with_a_new_output_layer_the_teacher_is_the_model_right_before_the_first_cut(others):
    run = prepared(network(trained_head=False), *others)
    uncut = structlearn.prepare(network(trained_head=False), *others, trained=True)
    uncut.optimizer()
    first_cut = run.pruner.next_cut
    assert_equal(train(run, first_cut - 1), train(uncut, first_cut - 1))
    assert teacher_of(run) is None
    train(uncut, 1)
    train(run, STEPS - first_cut + 1)
    assert_equal(teacher_of(run).state_dict(), uncut.export_model().state_dict())
    assert not run.model[3]._forward_pre_hooks  # its features are not matched


@pytest.mark.parametrize(("trained_head", "steps"), [(True, 10), (False, 0), (False, 10)])
def test_a_training_built_with_random_weights_resumes_with_its_teacher(trained_head, steps):
    whole = prepared(network(trained_head=trained_head))
    train(whole, steps)
    resumed = prepared(network(trained_head=False), trained=None)
    assert "regularizers" not in resumed.state_dict()
    resumed.load_state_dict(copy.deepcopy(whole.state_dict()))
    assert_equal(train(resumed, STEPS - steps), train(whole, STEPS - steps))


def test_a_rank_that_has_not_loaded_the_weights_gets_the_teacher_of_rank_0(monkeypatch):
    sent, first = [], network()
    tensors = (each.detach() for each in (*first.parameters(), *first.buffers()))
    monkeypatch.setattr(Collectives, "broadcast_value", lambda _, value: sent.append(value) or sent[0])
    prepared(first)
    monkeypatch.setattr(Collectives, "broadcast", lambda *_: next(tensors))
    assert_equal(teacher_of(prepared(network(trained_head=False), trained=None)).state_dict(), first.state_dict())


def test_a_new_model_is_distilled_only_on_request():
    unasked, asked = (prepared(network(), distill=distill, trained=False) for distill in (None, True))
    train(unasked, loss=cross_entropy)
    train(asked)
    assert teacher_of(unasked) is None
    assert teacher_of(asked)[0].out_features == 64


def test_a_loop_with_its_own_loss_gets_one_warning_unless_it_has_asked_for_distillation():
    with pytest.warns(UserWarning, match=r"without distillation .* did not come from run") as caught:
        weights = train(prepared(network()), loss=cross_entropy)
    assert len(caught) == 1
    assert_equal(weights, train(prepared(network(), distill=False), loss=cross_entropy))
    with pytest.raises(RuntimeError, match="did not come from run"):
        train(prepared(network(), distill=True), loss=cross_entropy)


def test_a_criterion_for_other_than_classes_gets_one_warning():
    run = prepared(network(), criterion=nn.MSELoss(), task="classification")
    with pytest.warns(UserWarning, match="neither classes nor their probabilities") as caught:
        train(run, 3, lambda outputs, _: run.loss(outputs, X[:, :4]))
    assert len(caught) == 1


def test_where_it_cannot_apply_it_is_off_or_refused():
    assert not prepared(network(), m.alrao()).regularizers.each
    with pytest.raises(ValueError, match="alrao trains several output layers"):
        prepared(network(), m.alrao(), distill=True)
    with pytest.raises(ValueError, match="has a teacher already"):
        prepared(network(), m.distill(teacher=network()), distill=True)
