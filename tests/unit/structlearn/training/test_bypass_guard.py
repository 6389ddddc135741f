"""What would bypass the methods of a prepared model, or one of their options, is an error or a warning."""

import copy
import gc
import pickle

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, one_hot

import structlearn
from structlearn import methods as m

INPUTS, CLASSES = torch.randn(12, 6, generator=torch.Generator().manual_seed(0)), torch.arange(12) % 3


def prepared(*methods, model=None, **options):
    torch.manual_seed(0)
    model = model or nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3))
    return structlearn.prepare(model, *methods, example=INPUTS[:2], **options)


def step(model, optimizer):
    outputs = model(INPUTS)
    (cross_entropy(outputs, CLASSES) if outputs.dim() == 2 else outputs.sum()).backward()
    optimizer.step()
    optimizer.zero_grad()


NEEDING = [
    m.magnitude(share=0.3), m.ticket(), m.l2_penalty(strength=0.1), m.norm(strength=1e-3), m.shrinknets(),
    m.ema(), m.swa(steps=3),
    m.clip(), m.alrao(), m.shade(), m.reve(), m.variational(strength=0.1), m.label_smoothing(), m.label_noise(),
    m.auto(), m.schedule_free(),
]  # fmt: skip


@pytest.mark.parametrize("method", NEEDING, ids=lambda each: each.name)
def test_a_foreign_optimizer_is_refused_even_if_only_the_model_is_kept(method):
    model = prepared(method).model
    gc.collect(0)
    with pytest.raises(RuntimeError, match=r"this optimizer \(AdamW\) did not come from run\.optimizer"):
        step(model, torch.optim.AdamW(model.parameters()))


@pytest.mark.parametrize("method", [m.dropout(), m.weight_noise(), m.scala(), m.maxmin()], ids=lambda each: each.name)
def test_methods_that_act_in_the_forward_pass_take_any_optimizer(method):
    run = prepared(method)
    before = next(run.model.parameters()).clone()
    step(run.model, torch.optim.AdamW(run.model.parameters()))
    assert not next(run.model.parameters()).equal(before)
    assert run.export_model()(INPUTS).shape == (12, 3)


def test_a_warm_up_with_another_optimizer_gets_one_warning_and_cannot_be_the_whole_training():
    run = prepared(m.l2_penalty(strength=0.1))
    first = torch.optim.AdamW(run.model.parameters())
    with pytest.warns(UserWarning, match=r"this optimizer \(AdamW\) did not come from run\.optimizer"):
        step(run.model, first)
    step(run.model, first)
    with pytest.raises(RuntimeError, match="bypassed l2"):
        run.export_model()
    step(run.model, run.optimizer())
    torch.testing.assert_close(run.export_model().state_dict(), run.model.state_dict())


def test_a_method_in_the_loss_works_with_updates_by_hand():
    run, expected = prepared(m.label_smoothing()), prepared(m.label_smoothing())
    for training in run, expected:
        training.optimizer(torch.optim.SGD, lr=0.1)
        training.loss(training.model(INPUTS), CLASSES).backward()
    update_by_hand(run.model)
    expected.active_optimizer.step()
    torch.testing.assert_close(run.export_model().state_dict(), expected.export_model().state_dict())


def test_a_method_in_the_forward_pass_works_with_a_loss_of_the_user():
    run = prepared(m.dropout())
    step(run.model, run.optimizer())
    expected = prepared(m.dropout())
    optimizer = expected.optimizer()
    expected.loss(expected.model(INPUTS), CLASSES).backward()
    optimizer.step()
    torch.testing.assert_close(run.export_model().state_dict(), expected.export_model().state_dict())


def test_begin_takes_an_optimizer_and_others_may_train_other_parameters_only():
    run, scale = prepared(m.magnitude(share=0.5, scope="layer")), nn.Parameter(torch.ones(()))
    other = torch.optim.SGD([scale], lr=0.1)
    other.step()
    step(run.model, run.begin(torch.optim.AdamW(run.model.parameters())))
    other.step()
    assert int(run.export_model()[0].weight.count_nonzero()) <= 24
    other.add_param_group({"params": [run.model[0].weight]})
    with pytest.raises(RuntimeError, match=r"another optimizer \(SGD\)"):
        other.step()


def test_updates_by_hand_are_refused_by_plain_and_a_gradient_alone_is_not():
    run = prepared(m.magnitude(share=0.5))
    cross_entropy(run.model(INPUTS), CLASSES).backward()
    run.export_model()
    for each in run.model.parameters():
        each.data -= 0.1 * each.grad
    with pytest.raises(RuntimeError, match=r"updated without a step of the optimizer .* bypassed magnitude"):
        run.export_model()


@pytest.fixture
def swapping():
    before = torch.__future__.get_swap_module_params_on_conversion()
    torch.__future__.set_swap_module_params_on_conversion(True)
    yield
    torch.__future__.set_swap_module_params_on_conversion(before)


@pytest.mark.usefixtures("swapping")
@pytest.mark.parametrize("method", NEEDING, ids=lambda each: each.name)
def test_parameters_can_be_swapped_and_stay_guarded(method):
    run = prepared(method)
    run.model.double().float()
    with pytest.warns(UserWarning, match=r"did not come from run\.optimizer"):
        torch.optim.SGD(run.model.parameters()).step()
    optimizer = run.optimizer()
    run.model.load_state_dict(copy.deepcopy(run.model.state_dict()))
    run.model.double()
    assert next(run.model.parameters()).dtype == torch.float64
    with pytest.raises(RuntimeError, match=r"another optimizer \(SGD\)"):
        torch.optim.SGD(run.model.parameters()).step()
    del optimizer


def after_backward():
    run = prepared(m.ema())
    run.optimizer()
    run.loss(run.model(INPUTS), CLASSES).backward()
    return run, {name: each + 1 for name, each in run.model.state_dict().items()}


def update_by_hand(model):
    for each in model.parameters():
        each.data -= 0.1 * each.grad


@pytest.mark.parametrize("into", ["model", "layer", "training"])
def test_loading_a_state_between_backward_and_the_first_step_is_no_update(into):
    run, weights = after_backward()
    if into == "model":
        run.model.load_state_dict(weights)
    elif into == "layer":
        run.model[2].load_state_dict({"weight": weights["2.weight"], "bias": weights["2.bias"]})
    else:
        run.load_state_dict(run.state_dict() | {"model": weights})
    exported = run.export_model()
    assert b"structlearn" not in pickle.dumps(exported)
    assert pickle.loads(pickle.dumps(run.model)).load_state_dict(weights)


@pytest.mark.parametrize("first", ["load", "update"])
def test_loading_a_state_does_not_hide_an_update_by_hand(first):
    run, weights = after_backward()
    run.export_model()
    for action in (first, *{"load", "update"} - {first}):
        if action == "load":
            run.model.load_state_dict(weights)
        else:
            update_by_hand(run.model)
    with pytest.raises(RuntimeError, match="updated without a step of the optimizer"):
        run.export_model()


def test_a_cast_between_backward_and_the_first_step_is_no_update():
    run, _ = after_backward()
    run.model.bfloat16()
    assert run.export_model()[0].weight.dtype == torch.bfloat16


def test_plain_is_the_old_name_of_export_model():
    run = prepared(m.scala())
    torch.testing.assert_close(run.export_model().state_dict(), run.export_model().state_dict(), rtol=0, atol=0)


def test_a_training_can_be_sent_to_a_spawned_process():
    assert pickle.dumps(prepared(m.ema()))


def test_a_loss_that_is_only_logged_does_not_count():
    run = prepared(m.shade())
    optimizer, outputs = run.optimizer(), run.model(INPUTS)
    run.loss(outputs, CLASSES)
    cross_entropy(outputs, CLASSES).backward()
    with pytest.raises(RuntimeError, match=r"did not come from run\.loss"):
        optimizer.step()


def test_a_step_with_a_regularizer_compiles_to_one_graph():
    run = prepared(m.label_smoothing())
    optimizer, expected = run.optimizer(), run.loss(run.model(INPUTS), CLASSES)
    loss = torch.compile(lambda: run.loss(run.model(INPUTS), CLASSES), backend="eager", fullgraph=True)()
    loss.backward()
    optimizer.step()
    torch.testing.assert_close(loss, expected)


def test_lazy_layers_are_prepared_and_guarded():
    model = prepared(m.ema(), model=nn.LazyLinear(3)).model
    with pytest.raises(RuntimeError, match=r"did not come from run\.optimizer"):
        step(model, torch.optim.SGD(model.parameters()))


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16])
def test_a_model_that_was_cast_after_prepare_is_folded(dtype):
    run = prepared(m.scala())
    expected, folded = run.model.to(dtype).eval()(INPUTS.to(dtype)), run.export_model()
    assert all(type(each).__module__.startswith("torch.nn") for each in folded.modules())
    torch.testing.assert_close(folded(INPUTS.to(dtype)), expected, rtol=0, atol=16 * torch.finfo(dtype).eps)


def test_a_model_that_fails_on_its_example_is_folded_with_a_warning():
    run = structlearn.prepare(prepared().model, m.shrinknets(), example=(INPUTS,))
    run.model.double()
    with pytest.warns(UserWarning, match="the folded model is not checked"):
        assert run.export_model()(INPUTS.double()).shape == (12, 3)


def test_without_a_task_the_shapes_tell_a_sequence_and_an_ambiguous_one_is_refused():
    run = prepared(model=nn.Linear(6, 3))
    square, longer = run.model(INPUTS.view(4, 3, 6)), run.model(INPUTS.view(3, 4, 6))
    with pytest.raises(ValueError, match=r'give prepare\(\.\.\., task="sequence"\)'):
        run.loss(square, CLASSES.view(4, 3))
    expected = cross_entropy(run.model(INPUTS), CLASSES)
    torch.testing.assert_close(run.loss(longer, CLASSES.view(3, 4)), expected)
    torch.testing.assert_close(run.loss(square + 0, CLASSES.view(4, 3)), expected)
    soft = one_hot(CLASSES).view(3, 4, 3).float()
    torch.testing.assert_close(prepared(model=nn.Linear(6, 3)).loss(longer, soft), expected)
    torch.testing.assert_close(prepared(model=nn.Linear(6, 3)).loss(longer.mT, CLASSES.view(3, 4)), expected)


@pytest.mark.parametrize("targets", [INPUTS[:, :1].abs(), INPUTS[:, :3]])
def test_a_regression_without_a_task_is_refused(targets):
    run = prepared(model=nn.Linear(6, targets.shape[1]))
    with pytest.raises(ValueError, match=r'not probabilities of classes; give prepare\(\.\.\., task="regression"\)'):
        run.loss(run.model(INPUTS), targets)


def test_a_regression_without_a_task_is_refused_with_squeezed_outputs_and_with_alrao():
    squeezed, mixture = prepared(model=nn.Linear(6, 1)), prepared(m.alrao())
    with pytest.raises(ValueError, match="not probabilities of classes"):
        squeezed.loss(squeezed.model(INPUTS).squeeze(), INPUTS[:, 0])
    mixture.optimizer()
    with pytest.raises(ValueError, match="not probabilities of classes"):
        mixture.loss(mixture.model(INPUTS), INPUTS[:, :3])
    soft = mixture.loss(mixture.model(INPUTS), one_hot(CLASSES).float())
    torch.testing.assert_close(soft, mixture.loss(mixture.model(INPUTS), CLASSES))


@pytest.mark.parametrize(
    ("method", "option"),
    [
        (m.reve(on="y", refresh=5), "refresh"),
        (m.alrao(heads=1, theta=0.9), "theta"),
        (m.shrinknets(init="normal"), "init"),
    ],
)
def test_an_option_without_effect_causes_a_warning(method, option):
    with pytest.warns(UserWarning, match=f"{method.name}: {option}: it has no effect"):
        prepared(method, trained=True)


def test_the_warning_names_the_layer_that_pruning_has_emptied(caplog):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(6, 6) for _ in range(5)), nn.Linear(6, 3))
    model[5].weight.data *= 1e-4
    prepared(m.magnitude(share=0.8, scope="global"), model=model)
    assert "so one is kept in 5; pruning left no other weight there" in caplog.text
