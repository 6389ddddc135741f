"""All methods through one interface: what goes wrong by hand comes out right here, or is told."""

import copy
import gc
import inspect
import math

import pytest
import torch
from devices import DEVICE, rng_state, set_rng_state
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.optimizer import register_optimizer_step_pre_hook

import structlearn
from structlearn import methods as m
from structlearn import models, scala
from structlearn.inspection.is_pretrained import looks_pretrained
from structlearn.interfaces.step_hook import StepHook
from structlearn.methods.method import Method
from structlearn.penalties import penalise
from structlearn.regularizers import Shade

SAMPLES = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
CLASSES = (SAMPLES[:, :3] @ torch.randn(3, 4, generator=torch.Generator().manual_seed(1))).argmax(1)


def net(seed=0):
    torch.manual_seed(seed)
    with torch.device("cpu"):  # so the weights, and what methods draw after them, are the same on any device
        return nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 12), nn.ReLU(), nn.Linear(12, 4)).to(DEVICE)


def prepared(*methods, model=None, **options):
    torch.manual_seed(7)
    return structlearn.prepare(model or net(), *methods, **{"example": SAMPLES[:2], "samples": 64, **options})


def batches(epochs=1, size=16):
    return [
        (SAMPLES[at : at + size], CLASSES[at : at + size]) for _ in range(epochs) for at in range(0, len(SAMPLES), size)
    ]


def steps(run, optimizer, epochs=1):
    for x, y in batches(epochs):
        run.loss(run.model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()


def weights(model):
    return torch.cat([value.detach().flatten() for value in model.parameters()])


def test_a_network_that_answers_with_more_than_one_tensor_needs_a_loss_of_its_own():
    run = prepared(m.ema())
    run.optimizer()
    answer = run.model(SAMPLES)
    with pytest.raises(TypeError, match=r"takes one tensor of outputs, and got .* the type dict; .*criterion"):
        run.loss({"scores": answer}, CLASSES)
    assert run.loss({"logits": answer}, CLASSES) == cross_entropy(answer, CLASSES)
    run = prepared(criterion=lambda answers, targets: cross_entropy(answers["logits"], targets))
    assert run.loss({"logits": answer}, CLASSES) == cross_entropy(answer, CLASSES)


# --- what goes wrong by hand ---------------------------------------------------------------------------


def test_a_loop_is_bit_for_bit_the_one_by_hand_in_the_right_order():
    run = prepared(m.shade(strength=0.01), m.l1_penalty(strength=1e-3), m.clip(norm=0.5))
    optimizer = run.optimizer(torch.optim.SGD, lr=0.1)
    model = net()
    shade, penalty = Shade(model, SAMPLES[:2], strength=0.01), penalise(model, "l1", strength=1e-3)
    stepper = torch.optim.SGD(model.parameters(), lr=0.1)
    for x, y in batches(2):
        run.loss(run.model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        (cross_entropy(model(x), y) + shade.loss()).backward()
        penalty.before_step()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        stepper.step()
        stepper.zero_grad()
        assert torch.equal(weights(run.model), weights(model))


def test_proximal_steps_are_made_while_the_gradients_are_there():
    run = prepared(m.l1_penalty(strength=0.05, factors="usual", proximal=True))
    steps(run, run.optimizer(torch.optim.SGD, lr=0.1), epochs=4)
    assert (run.model[0].weight == 0).sum() > 10


@pytest.mark.parametrize("fused", [False, True])
def test_a_grad_scaler_changes_nothing_and_penalties_keep_their_size(fused):
    found = []
    for enabled in (False, True):
        run = prepared(m.l2_penalty(strength=0.1))
        optimizer = run.optimizer(torch.optim.SGD, lr=0.1, fused=fused)
        scaler = torch.amp.GradScaler(DEVICE.type, init_scale=1024.0, enabled=enabled)
        for x, y in batches():
            scaler.scale(run.loss(run.model(x), y)).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        found.append(weights(run.model))
    torch.testing.assert_close(*found)


def test_with_accumulated_batches_a_penalty_counts_once():
    found = []
    for parts in (1, 2):
        run = prepared(m.l2_penalty(strength=0.1))
        optimizer = run.optimizer(torch.optim.SGD, lr=0.1)
        for x, y in batches():
            for inputs, targets in zip(x.chunk(parts), y.chunk(parts), strict=True):
                (run.loss(run.model(inputs), targets) / parts).backward()
            optimizer.step()
            optimizer.zero_grad()
        found.append(weights(run.model))
    torch.testing.assert_close(*found)


def test_the_order_of_the_methods_never_matters():
    given = [m.alrao(heads=3), m.reve(), m.variational(samples=2), m.scala(batch_norm=True)]
    found = []
    for order in (given, given[::-1], given[2:] + given[:2]):
        run = prepared(*order, seed=3)
        torch.manual_seed(1)
        steps(run, run.optimizer())
        found.append(weights(run.model))
    assert all(torch.equal(found[0], each) for each in found)


def test_all_new_parameters_are_trained():
    run = prepared(m.scala(), m.variational(), m.alrao(heads=2))
    before = {name: value.detach().clone() for name, value in run.model.named_parameters()}
    assert any("log_deviation" in name for name in before)
    steps(run, run.optimizer())
    still = [name for name, value in run.model.named_parameters() if torch.equal(value, before[name])]
    assert not [name for name in still if not name.endswith("bias")]


def test_the_rate_falls_in_fine_tuning_for_the_step_alone():
    run = prepared(m.norm(strength=1e-3, patience=1, threshold=0.0, penalty="l2"))
    optimizer = run.optimizer(torch.optim.SGD, lr=0.5)
    for _ in range(4):
        steps(run, optimizer)
        run.end_epoch(0.5)
    assert run.pruner.factor == 0.1
    before = weights(run.model)
    x, y = batches()[0]
    run.loss(run.model(x), y).backward()
    gradient = torch.cat([each.grad.flatten() for each in run.model.parameters()])
    optimizer.step()
    torch.testing.assert_close(weights(run.model), before - 0.05 * gradient)
    assert optimizer.param_groups[0]["lr"] == 0.5


def test_fine_tuning_begins_after_the_last_epoch_of_pruning():
    run = prepared(m.shrinknets(until_epoch=2))
    steps(run, run.optimizer(torch.optim.SGD, lr=0.1))
    ends = [run.end_epoch(score) for score in (0.8, 0.9, 0.5)]
    assert [(end.phase, end.best) for end in ends] == [
        ("pruning", False),
        ("fine_tuning", False),
        ("fine_tuning", True),
    ]


def test_without_fine_tuning_units_go_while_the_rate_falls():
    run = prepared(m.shrinknets(strength=0.2, gamma=0.5, fine_tuning=False, patience=2, min_lr=1e-3))
    optimizer, phases, sizes, rates = run.optimizer(torch.optim.SGD, lr=0.1), [], [], []
    optimizer.register_step_pre_hook(lambda *_: rates.append(optimizer.param_groups[0]["lr"]))  # after our own
    while not phases or phases[-1] != "done":
        steps(run, optimizer)
        phases.append(run.end_epoch(0.5).phase)
        sizes.append(len(weights(run.model)))
    assert phases == ["pruning"] * 6 + ["done"]  # one epoch that is the best, then two at each plateau
    assert rates[::4] == pytest.approx([0.1, 0.1, 0.1, 0.01, 0.01, 0.001, 0.001])
    assert sizes[0] > sizes[2] > sizes[4]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"fine_tuning": False, "until_epoch": 2}, "until_epoch: it is where fine-tuning begins"),
        ({"min_lr": 1e-3}, "min_lr: it is for fine_tuning=False; leave it out"),
        ({"fine_tuning": False, "min_lr": 0.2}, "the learning rate is 0.1 at first, and min_lr 0.2; give a smaller"),
    ],
)
def test_a_least_rate_that_would_mean_nothing_is_told(options, said):
    with pytest.raises(ValueError, match=said):
        prepared(m.shrinknets(**options)).optimizer(torch.optim.SGD, lr=0.1)


def test_scaling_keeps_what_a_network_has_learnt():
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for x, y in batches(30):
        cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    assert looks_pretrained(model)
    torch.testing.assert_close(prepared(m.scala(), model=model).model(SAMPLES), model(SAMPLES))
    fresh = prepared(m.scala(), model=model, trained=False).model(SAMPLES)
    assert (fresh - model(SAMPLES)).abs().max() > 0.5


@pytest.mark.parametrize("method", [m.shrinknets(), m.alrao(heads=3), m.maxmin()], ids=lambda method: method.name)
def test_new_layers_keep_what_a_network_has_learnt(method):
    model = net()
    run = prepared(method, model=model, trained=True)
    run.model.eval()
    torch.testing.assert_close(run.model(SAMPLES).softmax(1), model(SAMPLES).softmax(1), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("name", ["mlp", "cnn", "vgg11", "resnet18", "densenet121", "mobilenet_v2", "lstm"])
def test_networks_as_they_are_made_have_learnt_nothing(name):
    shape = (12,) if name == "lstm" else (3, 32, 32)
    for seed in range(3):
        torch.manual_seed(seed)
        assert not looks_pretrained(models.build(name, shape, 10, width=0.25))


def test_layers_as_torch_draws_them_have_learnt_nothing():
    torch.manual_seed(0)
    for _ in range(300):
        one, other = (int(2 ** (8 * torch.rand(()) + 1)) for _ in range(2))
        assert not looks_pretrained(nn.Linear(one, other))


def test_regularisers_and_the_average_follow_a_cut():
    run = prepared(m.shade(), m.ema(decay=0.5), m.norm(strength=0.05, threshold=0.5))
    optimizer = run.optimizer(torch.optim.SGD, lr=0.1)
    changed = []
    for _ in range(6):
        steps(run, optimizer)
        changed.append(run.end_epoch(0.5).changed)
    assert any(changed)
    plain = run.export_model()
    assert [value.shape for value in plain.parameters()] == [value.shape for value in run.model.parameters()]
    assert plain(SAMPLES).isfinite().all()


def test_the_loss_in_evaluation_is_that_of_the_task_also_with_alrao():
    run = prepared(m.alrao(heads=3), m.shade())
    steps(run, run.optimizer())
    run.model.eval()
    with torch.no_grad():
        outputs = run.model(SAMPLES)
        torch.testing.assert_close(run.loss(outputs, CLASSES), cross_entropy(outputs, CLASSES))


# --- what is told --------------------------------------------------------------------------------------


def test_a_loss_without_the_regularisers_terms_is_told():
    run = prepared(m.shade())
    optimizer = run.optimizer()
    cross_entropy(run.model(SAMPLES), CLASSES).backward()
    with pytest.raises(RuntimeError, match=r"did not come from run\.loss\(outputs, targets\), which Shade needs"):
        optimizer.step()


def test_a_step_without_a_backward_pass_is_told():
    run = prepared()
    optimizer = run.optimizer()
    run.loss(run.model(SAMPLES), CLASSES)
    with pytest.raises(RuntimeError, match=r"no parameter has a gradient; call run\.loss"):
        optimizer.step()


def test_training_in_evaluation_mode_is_told():
    run = prepared(m.dropout())
    run.model.eval()
    with pytest.raises(RuntimeError, match=r"evaluation mode.*run\.model\.train\(\)"):
        run.loss(run.model(SAMPLES), CLASSES)


def test_an_optimiser_that_lacks_parameters_is_told():
    run = prepared()
    with pytest.raises(ValueError, match=r"does not train 2 of the model's parameters \(0\.weight"):
        run.optimizer(lambda parameters: torch.optim.SGD(parameters[2:], lr=0.1))


def test_an_optimiser_of_somebody_else_is_told_and_other_networks_are_free():
    run = prepared(m.l1_penalty())
    run.optimizer()
    mine, other = torch.optim.SGD(run.model.parameters(), lr=0.1), net()
    run.loss(run.model(SAMPLES), CLASSES).backward()
    with pytest.raises(RuntimeError, match=r"another optimizer \(SGD\) trains this model"):
        mine.step()
    cross_entropy(other(SAMPLES), CLASSES).backward()
    torch.optim.Adam(other.parameters()).step()


def test_an_optimiser_that_is_cleared_away_amid_a_step_of_another_harms_nothing():
    earlier, run = [prepared(m.clip())], prepared(m.clip())
    earlier.append(earlier[0].optimizer())
    optimizer = run.optimizer()

    def clear(*_):
        earlier.clear()
        gc.collect()

    hooks = [register_optimizer_step_pre_hook(each) for each in (clear, lambda *_: None)]
    steps(run, optimizer)
    for hook in hooks:
        hook.remove()


def test_two_losses_of_one_answer_are_told():
    run = prepared(m.shade())
    run.optimizer()
    outputs = run.model(SAMPLES)
    run.loss(outputs, CLASSES)
    with pytest.raises(RuntimeError, match="twice for one output"):
        run.loss(outputs, CLASSES)


def test_dropouts_before_different_layers_have_their_own_rates():
    model, zeros = nn.Sequential(nn.Linear(8, 200), nn.Linear(200, 200), nn.Linear(200, 4)).to(DEVICE), []
    run = prepared(m.dropout(rate=0.7, layers=["1"]), m.dropout(rate=0.2, layers=["2"]), model=model)
    for layer in run.model:
        layer.register_forward_hook(lambda _, inputs, __: zeros.append((inputs[0] == 0).float().mean().item()))
    run.model(SAMPLES.to(DEVICE))
    assert zeros == pytest.approx([0, 0.7, 0.2], abs=0.02)


@pytest.mark.parametrize(
    ("methods", "options", "said"),
    [
        ([m.shade()], {"example": None}, r"shade: .*give one: prepare\(\.\.\., example="),
        ([m.l1_penalty()], {"samples": None}, r"l1: .*samples=len\(training_set\)"),
        ([m.norm(strength=1e-3), m.scalp()], {}, "each of norm, scalp decides which units go, .*; take one of them"),
        ([m.dropout(), m.dropout(rate=0.1)], {}, "dropout is there twice; give it once"),
        ([m.dropout(layers=["2"]), m.dropout(rate="auto", layers=["4"])], {}, "dropout is there twice"),
        ([m.alrao()], {"criterion": cross_entropy}, "has its own loss; leave criterion out and give task instead"),
        ([m.reve()], {"task": "regression"}, "reve does not suit this model: it is for classes"),
        ([], {"task": "clasification"}, "did you mean 'classification'"),
        ([m.dropconnect(layers=["9"]), m.alrao()], {}, "'9' is not in this model"),
    ],
)
def test_methods_that_do_not_fit_are_told(methods, options, said):
    with pytest.raises(ValueError, match=said):
        prepared(*methods, **options).optimizer()


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (m.dropout, "the class dropout; call it, with its options"),
        ([m.ema()], r"got \[ema"),
        ("dropout", "got 'dropout'"),
    ],
)
def test_what_is_no_method_is_told(given, said):
    with pytest.raises(TypeError, match=said):
        prepared(given)


def test_methods_without_their_optimiser_are_told():
    """Whoever makes one by hand, perhaps of the network as it was before, would train without them."""
    run = prepared(m.norm(strength=1e-3))
    with pytest.raises(RuntimeError, match=r"that run\.optimizer\(\.\.\.\) has made, and there is none yet"):
        run.loss(run.model(SAMPLES), CLASSES)
    with pytest.raises(RuntimeError, match="there is none yet"):
        run.end_epoch(0.5)
    with pytest.raises(TypeError, match=r"give the class and its options: run\.optimizer\(torch\.optim\.SGD, lr"):
        run.optimizer(torch.optim.SGD(run.model.parameters(), lr=0.1))
    plain = prepared()
    plain.loss(plain.model(SAMPLES), CLASSES).backward()


def test_a_regression_of_two_shapes_is_told():
    run = prepared(model=nn.Linear(8, 1), task="regression")
    assert run.loss(run.model(SAMPLES), SAMPLES[:, 0]) == run.loss(run.model(SAMPLES), SAMPLES[:, :1])
    with pytest.raises(ValueError, match=r"shape \(64, 1\), but the targets are \(64, 2\); change one"):
        run.loss(run.model(SAMPLES), torch.zeros(64, 2))


@pytest.mark.parametrize(
    ("method", "said"),
    [
        (m.norm(strength=1e-3, mix=0.3), "mix: it is for the penalty sparse_group_lasso"),
        (m.shrinknets(threshold=0.3), "threshold: it is for the rule threshold, not for sign_variance"),
    ],
)
def test_options_that_would_have_no_effect_are_told(method, said):
    with pytest.raises(ValueError, match=said):
        prepared(method).optimizer()


@pytest.mark.parametrize(
    ("methods", "make", "said"),
    [
        ([], torch.optim.LBFGS, "LBFGS computes the loss several times a step"),
        ([m.l1_penalty(proximal=True)], torch.optim.Adam, "proximal: .*use torch.optim.SGD, or set it false"),
        ([m.l1_penalty(proximal=True), m.alrao()], None, "proximal: .*use torch.optim.SGD, or set it false"),
        ([m.alrao()], torch.optim.SGD, r"call optimizer\(\) without arguments"),
    ],
)
def test_optimisers_that_do_not_fit_are_told(methods, make, said):
    with pytest.raises(ValueError, match=said):
        prepared(*methods).optimizer(make)


@pytest.mark.parametrize("method", [m.variational(), m.shrinknets()])
def test_weight_decay_on_a_methods_own_parameters_is_told(method):
    with pytest.raises(ValueError, match="set weight_decay=0"):
        prepared(method).optimizer(torch.optim.SGD, lr=0.1, weight_decay=1e-4)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"rate": 2}, "dropout: rate: got 2; input should be less than 1"),
        ({"rat": 0.2}, r"dropout has no option rat \(did you mean rate\?\); it has: rate, layers"),
    ],
)
def test_wrong_options_are_told_in_one_sentence(options, said):
    with pytest.raises(ValueError, match=said):
        m.dropout(**options)


# --- results and state ---------------------------------------------------------------------------------


def test_the_given_network_changes_only_in_place():
    given = net()
    before = copy.deepcopy(given.state_dict())
    run = prepared(m.scala(), m.dropout(), model=given)
    steps(run, run.optimizer())
    assert all(torch.equal(value, given.state_dict()[name]) for name, value in before.items())
    assert prepared(m.dropout(), model=given, inplace=True).model is given


def test_plain_networks_are_of_torch_alone_and_answer_as_the_trained_one():
    for methods in ([m.scala()], [m.shrinknets()], [m.maxmin(), m.shade()], [m.dropout(), m.weight_noise(), m.reve()]):
        run = prepared(*methods)
        steps(run, run.optimizer())
        plain = run.export_model()
        assert not [hook for each in plain.modules() for hook in (*each._forward_hooks, *each._forward_pre_hooks)]
        assert {type(each).__module__.partition(".")[0] for each in plain.modules()} <= {"torch", "structlearn"}
        assert not any(isinstance(each, scala.Scaled) for each in plain.modules())
        run.model.eval()
        torch.testing.assert_close(plain(SAMPLES), run.model(SAMPLES), rtol=1e-4, atol=1e-5)


def test_the_average_is_that_of_its_formula():
    run = prepared(m.ema(decay=0.5))
    optimizer = run.optimizer(torch.optim.SGD, lr=0.1)
    average = weights(run.model)
    for number, (x, y) in enumerate(batches(3), 1):
        run.loss(run.model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        decay = min(0.5, number / (number + 9))
        average = decay * average + (1 - decay) * weights(run.model)
    torch.testing.assert_close(weights(run.export_model()), average)


@pytest.mark.parametrize(
    "methods",
    [
        [m.norm(strength=0.05, threshold=0.5), m.ema(decay=0.5), m.shade()],
        [m.shrinknets(strength=0.05), m.dropout(rate=0.1)],
        [m.alrao(heads=3, momentum=0.5), m.variational(samples=2)],
        [m.shrinknets(strength=0.05, fine_tuning=False, patience=1, min_lr=1e-4), m.ema(decay=0.5)],
    ],
    ids=["norm", "switches", "alrao", "without fine-tuning"],
)
def test_a_training_that_goes_on_from_its_state_ends_bit_for_bit_alike(methods):
    whole = prepared(*methods)
    optimizer = whole.optimizer()
    for _ in range(4):
        steps(whole, optimizer)
        whole.end_epoch(0.5)
    state, chance = copy.deepcopy(whole.state_dict()), rng_state()
    again = prepared(*methods)
    other = again.optimizer()
    again.load_state_dict(state)
    for run, stepper in ((whole, optimizer), (again, other)):
        set_rng_state(chance)
        for _ in range(3):
            steps(run, stepper)
            run.end_epoch(0.6)
    assert torch.equal(weights(whole.model), weights(again.model))
    assert torch.equal(weights(whole.export_model()), weights(again.export_model()))


def test_the_best_epoch_is_known_without_a_method_that_removes_units():
    run = prepared(m.dropout(rate=0.1))
    run.optimizer()
    assert [run.end_epoch(score).best for score in (math.nan, 0.5, 0.4, 0.5, 0.6)] == [False, True, False, False, True]
    again = prepared(m.dropout(rate=0.1))
    again.optimizer()
    again.load_state_dict(run.state_dict())
    assert [again.end_epoch(score).best for score in (0.55, 0.7)] == [False, True]


def test_one_seed_draws_the_same_and_leaves_torchs_generator_alone():
    torch.manual_seed(5)
    expected = torch.rand(3)
    torch.manual_seed(5)
    one = structlearn.prepare(net(), m.scala(), m.alrao(), seed=1)
    torch.manual_seed(5)
    other = structlearn.prepare(net(), m.scala(), m.alrao(), seed=1)
    assert torch.equal(weights(one.model), weights(other.model))
    torch.manual_seed(5)
    model = net()
    torch.manual_seed(5)
    structlearn.prepare(model, m.scala(), m.alrao(), seed=2)
    assert torch.equal(torch.rand(3), expected)


def test_a_training_goes_back_to_a_state_unless_units_are_gone_since():
    run = prepared(m.norm(strength=0.05, threshold=0.5), m.ema(decay=0.5))
    optimizer = run.optimizer()
    first = copy.deepcopy(run.state_dict())
    states = []
    for _ in range(6):
        steps(run, optimizer)
        run.end_epoch(0.5)
        states.append(copy.deepcopy(run.state_dict()))
    assert states[-1]["plan"]
    run.load_state_dict(states[-1])
    with pytest.raises(
        ValueError, match=r"has removed units of 0 that the state has; prepare the (model|network) again"
    ):
        run.load_state_dict(first)
    again = prepared(m.norm(strength=0.05, threshold=0.5), m.ema(decay=0.5))
    again.optimizer()
    for state in states:  # one cut after the other
        again.load_state_dict(state)
    assert torch.equal(weights(again.export_model()), weights(run.export_model()))


def test_output_layers_that_are_dropped_leave_the_optimiser_and_all_methods():
    def begun():
        run = prepared(m.alrao(heads=3, momentum=0.5), m.norm(strength=0.01), m.ema(decay=0.5), m.reve(), seed=1)
        return run, run.optimizer()

    whole, optimizer = begun()
    full = copy.deepcopy(whole.state_dict())
    steps(whole, optimizer, 3)
    before = sum(map(torch.numel, whole.model.parameters()))
    whole.drop_heads()
    whole.drop_heads()  # there is nothing left to drop
    assert before - sum(map(torch.numel, whole.model.parameters())) == 2 * (12 * 4 + 4)
    steps(whole, optimizer)
    whole.end_epoch(0.5)
    state, chance = copy.deepcopy(whole.state_dict()), rng_state()
    again, other = begun()
    again.load_state_dict(state)
    for run, stepper in ((whole, optimizer), (again, other)):
        set_rng_state(chance)
        steps(run, stepper, 2)
    assert torch.equal(weights(whole.export_model()), weights(again.export_model()))
    with pytest.raises(ValueError, match="has removed output layers that the state has; prepare the model again"):
        whole.load_state_dict(full)
    with pytest.raises(ValueError, match="only alrao has several output layers"):
        prepared(m.ema()).drop_heads()


def test_a_state_of_other_methods_is_told():
    one, other = prepared(m.ema(), m.clip()), prepared(m.clip())
    one.optimizer()
    other.optimizer()
    with pytest.raises(ValueError, match="with the methods ema, clip, this one has clip"):
        other.load_state_dict(one.state_dict())


def test_a_method_of_ones_own_is_a_class_and_nothing_more():
    class Halved(Method):
        def act(self, model, setting):
            class Halving(StepHook):
                def before_step(self):
                    for each in model.parameters():
                        each.grad.mul_(0.5)

            return Halving()

    run, plain = prepared(Halved()), prepared()
    x, y = batches()[0]
    moved = []
    for each in (run, plain):
        before = weights(each.model)
        optimizer = each.optimizer(torch.optim.SGD, lr=0.1)
        each.loss(each.model(x), y).backward()
        optimizer.step()
        moved.append(weights(each.model) - before)
    torch.testing.assert_close(2 * moved[0], moved[1])
    assert Halved().name == "Halved"


def test_alrao_takes_networks_of_several_inputs():
    class Two(nn.Module):
        def __init__(self):
            super().__init__()
            self.one, self.other, self.last = nn.Linear(4, 6), nn.Linear(4, 6), nn.Linear(6, 4)

        def forward(self, left, right):
            return self.last((self.one(left) + self.other(right)).relu())

    left, right = SAMPLES.chunk(2, 1)
    run = prepared(m.alrao(heads=3), m.norm(strength=1e-3), model=Two(), example=(left[:2], right[:2]))
    optimizer = run.optimizer()
    for named in ({}, {"right": right}):
        run.loss(run.model(left, *() if named else (right,), **named), CLASSES).backward()
        optimizer.step()
        optimizer.zero_grad()


def test_a_signature_shows_options_and_their_defaults():
    assert str(inspect.signature(m.dropout)) == "(*, rate=None, layers=None)"
