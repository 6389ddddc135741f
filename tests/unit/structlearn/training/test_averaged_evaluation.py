"""With `auto` and `schedule_free`, evaluation and export use the averaged weights, and training does not notice."""

import copy
import io
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.swa_utils import update_bn

import structlearn
from structlearn import methods as m
from structlearn.pruning.cut_decision import Decision
from structlearn.structure import Plan
from structlearn.training import averaged_evaluation

INPUTS = torch.randn(12, 16, 6, generator=torch.Generator().manual_seed(0))
CLASSES = INPUTS[..., :3].argmax(-1)
FAST = m.schedule_free(lr=0.1)


def network(*more):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8, bias=False), nn.BatchNorm1d(8), nn.ReLU(), *more, nn.Linear(8, 3))


def prepared(*methods, model=None):
    run = structlearn.prepare(model or network(), *(methods or [FAST]), example=INPUTS[0], samples=100, seed=0)
    run.optimizer()
    return run


def train(run, steps=6, between=lambda _: None):
    torch.manual_seed(0)
    for step in range(steps):
        loss = run.loss(run.model.train()(INPUTS[step]), CLASSES[step])
        between(run)
        loss.backward()
        run.active_optimizer.step()
        run.active_optimizer.zero_grad()
    return run


def evaluate(run, mode=torch.no_grad):
    with mode():
        return run.model.eval()(INPUTS[-1])


def assert_same(one, other):
    torch.testing.assert_close(one.state_dict(), other.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_evaluation_and_export_equal_the_package_with_statistics_of_the_latest_batches(mode, monkeypatch):
    package, model = pytest.importorskip("schedulefree"), network()
    optimizer = package.AdamWScheduleFree(model.parameters(), lr=0.1)
    optimizer.train()
    for inputs, classes in zip(INPUTS[:6], CLASSES, strict=False):
        cross_entropy(model(inputs), classes).backward()
        optimizer.step()
        optimizer.zero_grad()
    optimizer.eval()
    update_bn(INPUTS[2:6], model)
    monkeypatch.setattr(averaged_evaluation, "BATCH_NORM_SAMPLES", 4 * 16)
    run = train(prepared())
    torch.testing.assert_close(evaluate(run, mode), model.eval()(INPUTS[-1]))
    assert evaluate(run, mode).equal(run.export_model()(INPUTS[-1]))
    assert not torch.allclose(evaluate(run, torch.enable_grad), evaluate(run, mode), atol=0.01)


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
@pytest.mark.parametrize("method", [FAST, m.auto()], ids=lambda each: each.name)
def test_evaluation_does_not_change_training_even_before_the_backward_pass(method, mode):
    def make():
        torch.manual_seed(0)
        return network(nn.Dropout(), nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8)))

    def look(run):
        assert evaluate(run, mode).equal(run.export_model()(INPUTS[-1]))
        run.model.train()

    assert_same(train(prepared(method, model=make()), between=look).model, train(prepared(method, model=make())).model)


def test_autocast_does_not_mix_the_two_sets_of_weights():
    run = train(prepared())
    with torch.autocast("cpu"):
        expected = evaluate(run, torch.enable_grad)
    with torch.autocast("cpu"):
        averaged = run.export_model()(INPUTS[-1])
    with torch.autocast("cpu"):
        assert evaluate(run, torch.enable_grad).equal(expected)
        assert evaluate(run).equal(averaged)
        assert evaluate(run, torch.enable_grad).equal(expected)


@pytest.mark.parametrize("error", [RuntimeError, KeyboardInterrupt])
@pytest.mark.parametrize("is_first", [False, True])
def test_an_interrupted_evaluation_leaves_the_training_weights(error, is_first):
    def interrupt(*_):
        raise error

    run = train(prepared())
    if not is_first:
        evaluate(run)
    with run.model[2].register_forward_hook(interrupt), pytest.raises(error):
        evaluate(run)
    assert_same(train(run).model, train(train(prepared())).model)


def without_batch_norm():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3))


def test_an_interrupted_evaluation_without_batch_norm_leaves_the_training_weights():
    def interrupt(*_):
        raise KeyboardInterrupt

    run, expected = (train(prepared(model=without_batch_norm())) for _ in range(2))
    with run.model[1].register_forward_hook(interrupt), pytest.raises(KeyboardInterrupt):
        evaluate(run)
    assert_same(train(run).model, train(expected).model)


def test_a_compiled_model_trains_with_the_weights_and_evaluates_with_their_average():
    run = prepared(model=without_batch_norm())
    compiled = torch.compile(run.model, backend="eager")
    for _ in range(2):
        assert compiled.train()(INPUTS[0]).equal(run.model.forward(INPUTS[0]))
        train(run)
        assert evaluate(SimpleNamespace(model=compiled)).equal(run.export_model()(INPUTS[-1]))


def test_weights_that_are_edited_or_cast_after_an_evaluation_are_evaluated_as_they_are():
    run = train(prepared())
    before = evaluate(run)
    with torch.no_grad():
        run.model[3].bias += 1
        torch.testing.assert_close(evaluate(run), before + 1)
        torch.testing.assert_close(run.model.double()(INPUTS[-1].double()).float(), before + 1)


def test_loaded_weights_begin_a_new_average():
    run = train(prepared())
    best = run.export_model()
    train(run).model.load_state_dict(best.state_dict())
    assert all(map(torch.equal, run.export_model().parameters(), best.parameters()))


def test_copies_and_pickles_of_the_model_have_the_training_weights_and_leave_it_alone():
    run = train(prepared())
    averaged = evaluate(run)
    torch.save(run.model, file := io.BytesIO())
    for other in (copy.deepcopy(run.model), torch.load(io.BytesIO(file.getvalue()), weights_only=False)):
        assert evaluate(SimpleNamespace(model=other)).equal(evaluate(run, torch.enable_grad))
    assert evaluate(run).equal(averaged)
    assert not any(each._forward_pre_hooks or each._forward_hooks for each in run.export_model().modules())


def test_a_frozen_batch_norm_keeps_its_statistics():
    run = prepared()
    run.model[1].eval().train = lambda *_: None
    assert train(run).export_model()[1].running_var.equal(torch.ones(8))


def test_a_model_that_is_never_called_as_a_whole_gets_a_warning():
    run = prepared()
    run.loss(run.model.forward(INPUTS[0]), CLASSES[0]).backward()
    run.active_optimizer.step()
    with pytest.warns(UserWarning, match="BatchNorm statistics are those of the training weights"):
        run.export_model()


def test_inputs_of_a_custom_class_are_used_but_stay_out_of_the_state():
    run = prepared()
    run.model[0].register_forward_pre_hook(lambda _, args: args[0].values)
    run.loss(run.model(SimpleNamespace(values=INPUTS[0])), CLASSES[0]).backward()
    run.active_optimizer.step()
    model = run.export_model()
    torch.testing.assert_close(model[1].running_mean, (INPUTS[0] @ model[0].weight.T).mean(0))
    torch.save(run.state_dict(), file := io.BytesIO())
    assert torch.load(io.BytesIO(file.getvalue()), weights_only=True)["acting"][-1] == {"inputs": []}


@pytest.mark.parametrize("pruning", [m.bn_lasso(), m.shrinknets(), m.scalp()], ids=lambda each: each.name)
@pytest.mark.parametrize("method", [FAST, m.auto()], ids=lambda each: each.name)
def test_a_cut_of_unused_units_keeps_the_averaged_function(method, pruning):
    run = train(prepared(method, pruning), 12)
    head = next(each for each in run.model.parameters() if each.shape == (3, 8))
    head.data[:, 5:] = run.active_optimizer.lead(head)[:, 5:] = 0
    before = evaluate(run)
    run.follow(Decision(Plan(dict.fromkeys(run.structure.sets, (4, 2, 0, 1, 3)))))
    assert head.shape == (3, 5)
    torch.testing.assert_close(evaluate(run), before)
    torch.testing.assert_close(run.export_model()(INPUTS[-1]), before)
    assert evaluate(train(run)).isfinite().all()


@pytest.mark.parametrize("method", [m.schedule_free(lr=0.1, weight_decay=0.1), m.auto()], ids=lambda each: each.name)
def test_a_ticket_begins_a_new_average_and_its_pruned_weights_stay_zero(method):
    run = train(prepared(method, m.ticket(share=0.5, rounds=1, remove_units=False)))
    evaluate(run)
    assert run.next_level()
    assert_same(run.export_model(), run.model)
    model = train(run).export_model()
    assert evaluate(run).equal(model(INPUTS[-1]))
    masks = run.sparsifier.masks.whole
    assert all((model.get_submodule(name).weight != 0).equal(mask) for name, mask in masks.items())
    assert not all(each.all() for each in masks.values())
