"""The steps of `auto`: their formula, what they ignore, which parameters take which, and their memory."""

import copy
import re
import textwrap

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.checkpoint import checkpoint

import structlearn
from structlearn import methods as m
from structlearn import schedule_free
from structlearn.inspection.trained_layers import judge_layers
from structlearn.torch_utils.state_tree import flatten_state

INPUTS = torch.randn(16, 32, 6, generator=torch.Generator().manual_seed(0))
CLASSES = INPUTS[..., :3].argmax(-1)


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 3))


def started(*methods, model=None, **options):
    run = structlearn.prepare(model or network(), *(methods or [m.auto()]), **options)
    run.optimizer()
    return run


def step(run, loss):
    loss.backward()
    run.active_optimizer.step()
    run.active_optimizer.zero_grad()


def train(run, steps, change=lambda loss, _: loss):
    for number in steps:
        step(run, change(cross_entropy(run.model(INPUTS[number % 16]), CLASSES[number % 16]), number))
    return run


def assert_same(one, other):
    torch.testing.assert_close(one.export_model().state_dict(), other.export_model().state_dict(), rtol=0, atol=0)


def documented_training():
    """Return the function that the package's docstring shows."""
    code = re.search(r"::\n\n(.*?)\n\n(?=\S)", schedule_free.__doc__, re.DOTALL)[1]
    names = {"torch": torch}
    exec(textwrap.dedent(code), names)
    return names["train"]


def test_the_code_in_the_docstring_takes_the_real_steps():
    """The run has a spike, and begins without noise, so that the rate, beta and the decay all change."""
    torch.manual_seed(0)
    inputs, noise = torch.randn(512, 6).double().cumsum(1), torch.randn(200, 512, 5).double()
    noise[:60] = 0
    noise[100] *= 1000
    model = nn.Linear(6, 5, bias=False).double()
    model.unused = nn.Linear(6, 5).double()  # or the model would be a linear probe, which has no decay
    run = started(model=model)
    optimizer, weight = run.active_optimizer, run.model.weight
    initial, settings, gradients, points = weight.detach().clone(), [], [], []
    (group,) = optimizer.param_groups
    for targets in noise:
        rate = optimizer.scale * optimizer.factors.get(weight, 1.0)
        settings.append((rate, 1 - optimizer.lead_share, optimizer.decay_of(weight, group)))
        mse_loss(run.model(inputs), inputs @ (0.9 * initial).T + targets).backward()
        points.append(weight.detach().clone())
        gradients.append(weight.grad.clone())
        optimizer.step()
        optimizer.zero_grad()

    def gradient_at(y):
        torch.testing.assert_close(y, points.pop(0))
        return gradients.pop(0)

    x, y = documented_training()(initial, gradient_at, settings, group["warmup_steps"])
    torch.testing.assert_close(x, run.export_model().weight)
    torch.testing.assert_close(y, weight)
    assert settings[0][1:] == (0.8, 0.1)
    assert all(len(set(values)) > 1 for values in zip(*settings, strict=True))


def test_steps_without_bases_equal_the_three_sequences_while_beta_changes():
    torch.manual_seed(0)
    weight = nn.Parameter(torch.randn(4, 4, dtype=torch.float64))
    optimizer = m.auto(weight_decay=0.5).optimizer([weight])
    optimizer.scale = 0.1
    x = z = weight.detach().clone()
    squares, peak, beta = 0, 0, 0.99
    for t in range(1, 61):
        optimizer.lead_share = share = 0.1 if t < 30 else 0.03
        weight.grad = torch.randn(4, dtype=torch.float64).diag() * (1000 if t == 20 else 1)
        optimizer.step()
        norm = float(weight.grad.norm())
        peak = max(min(norm, 2 * (peak or norm)), (1 - 2 / t) * peak)
        gradient = weight.grad / max(norm, peak)
        squares = beta * squares + (1 - beta) * gradient**2
        z = z - 0.1 * min(1, t / 40) * (0.5 * z + gradient / ((squares / (1 - beta**t)).sqrt() + 1e-8))
        weights = [(earlier * min(earlier, 40)) ** 2 for earlier in range(1, t + 1)]
        x = x.lerp(z, 0.5 if t == 1 else weights[-1] / sum(weights))
    torch.testing.assert_close(weight.detach() - optimizer.lead(weight), x)
    torch.testing.assert_close(weight.detach(), x.lerp(z, share))


@pytest.mark.parametrize(("scale", "offset"), [(2.0**-30, 0), (2.0**30, 0), (1, -1.1), (1, 1e4)])
def test_scale_and_offset_of_the_loss_change_no_bit(scale, offset):
    assert_same(train(started(), range(40), lambda loss, _: scale * loss + offset), train(started(), range(40)))


@pytest.mark.parametrize("at", [0, 30, 31, 63])
def test_a_spike_in_the_wrong_direction_costs_little_and_is_no_divergence(at):
    spiked = train(started(), range(150), lambda loss, number: -1e8 * loss if number == at else loss)
    models = spiked.export_model(), train(started(), range(150)).export_model()
    loss, expected = (cross_entropy(model(INPUTS).flatten(0, 1), CLASSES.flatten()) for model in models)
    assert loss < 1.5 * expected
    assert not spiked.rate_control.recoveries


def test_beta_rises_only_in_a_fit_without_noise_which_then_gets_precise():
    losses = []
    for method in (m.schedule_free(lr=0.01, betas=(0.9, 0.99), warmup_steps=40, r=2), m.auto()):
        run = started(method)
        for _ in range(400):
            step(run, mse_loss(run.model(INPUTS[0]), INPUTS[1, :, :3]))
        losses.append(mse_loss(run.export_model()(INPUTS[0]), INPUTS[1, :, :3]))
    assert run.active_optimizer.lead_share < 0.02
    assert losses[1] < losses[0] / 10
    assert train(started(), range(100)).active_optimizer.lead_share == pytest.approx(0.2, rel=0.1)


def test_a_class_that_one_batch_in_thirty_has_is_not_clipped_away():
    run = started()
    for number in range(900):
        classes = torch.zeros(4, dtype=torch.int64)
        classes[0] = number % 30 == 0
        step(run, cross_entropy(run.model(torch.ones(4, 6)), classes))
    assert run.export_model()(torch.ones(6)).softmax(0)[1].item() == pytest.approx(1 / 120, rel=0.5)


def test_the_default_decay_fades_while_the_gradients_agree():
    run = started()
    for number in range(20):
        step(run, (run.model(INPUTS[number % 16]) - 1000).square().mean())
    assert run.active_optimizer.decay_factor == 0


def test_an_embedding_that_is_not_tied_does_not_decay():
    run = started(model=nn.Sequential(nn.Embedding(9, 8), nn.Linear(8, 3)))
    assert run.active_optimizer.decayed == {run.model[1].weight}


def test_masks_do_not_make_a_model_look_pretrained():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(200, 128), nn.ReLU(), nn.Linear(128, 3))
    inputs = torch.rand(32, 200) * torch.rand(200) ** 4
    run = started(m.auto(), m.snip(share=0.95), model=model, example=inputs, batches=[(inputs, CLASSES[0])])
    assert any(verdict.is_trained for verdict in judge_layers(run.model).values())
    assert not run.rate_control.facts.fine_tunes


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens, self.hidden, self.head = nn.Embedding(9, 8), nn.Linear(8, 8), nn.Linear(8, 9, bias=False)
        self.head.weight = self.tokens.weight
        self.log_scales = nn.Parameter(torch.ones(5, 8))

    def forward(self, tokens):
        return self.head(self.hidden(self.tokens(tokens)) * self.log_scales.exp())


@pytest.mark.parametrize(
    ("options", "trained", "shrunk"),
    [
        ({}, False, {"tokens.weight", "hidden.weight"}),
        ({"weight_decay": "auto"}, False, {"tokens.weight", "hidden.weight"}),
        ({"weight_decay": 0.1}, False, {"tokens.weight", "hidden.weight", "hidden.bias", "log_scales"}),
        ({"weight_decay": 0}, False, set()),
        ({}, True, set()),
    ],
)
def test_the_default_decay_acts_on_the_weights_of_untrained_layers(options, trained, shrunk):
    model = Mixed()
    run = started(m.auto(**options), model=model, trained=trained)
    for _ in range(5):
        step(run, 0 * run.model(CLASSES[:, :5]).sum())
    after = run.export_model().state_dict()
    assert {name for name, before in model.named_parameters() if not after[name].equal(before)} == shrunk


@pytest.mark.parametrize(("trained", "names"), [(False, {"hidden.weight", "log_scales"}), (True, set())])
def test_embeddings_and_pretrained_models_take_no_matrix_steps(trained, names):
    run = started(model=Mixed(), trained=trained)
    assert {name for name, weight in run.model.named_parameters() if weight in run.active_optimizer.matrices} == names


@pytest.mark.parametrize(
    ("layer", "shape", "rows"),
    [
        (lambda: nn.Linear(6, 3), (4, 5, 6), 20),
        (lambda: nn.utils.parametrizations.weight_norm(nn.Linear(6, 30)), (4, 6), 4),
        (lambda: nn.Conv2d(3, 4, 3), (2, 3, 7, 7), 50),
        (lambda: nn.TransformerEncoderLayer(8, 2, 16), (5, 3, 8), 15),
    ],
)
def test_rows_add_up_over_accumulated_batches_and_nothing_else(layer, shape, rows):
    run, inputs = started(model=nn.Sequential(layer())), torch.randn(shape)
    run.model(inputs).sum().backward()
    run.active_optimizer.zero_grad()
    run.model(inputs).sum().backward()
    run.model(inputs)
    step(run, checkpoint(run.model, inputs, use_reentrant=False).sum())
    assert run.active_optimizer.rows == 2 * rows
    assert not run.model[0]._forward_hooks


def test_a_training_that_is_resumed_after_every_step_of_its_pruning_has_the_same_bits():
    def pruning():
        return started(m.auto(), m.budget(flops=0.4), example=INPUTS[0], steps=30, seed=0)

    run = pruning()
    for number in range(20):
        state, run = copy.deepcopy(train(run, [number]).state_dict()), pruning()
        run.load_state_dict(state)
    assert run.plan
    assert_same(run, train(pruning(), range(20)))


def test_the_state_for_gpt2_is_at_most_14_bytes_a_parameter():
    with torch.device("meta"):
        blocks = [nn.TransformerEncoderLayer(768, 12, 3072) for _ in range(12)]
        model = nn.Sequential(nn.Embedding(50257 + 1024, 768), *blocks, nn.LayerNorm(768))
    optimizer, hook = m.auto().optimizer(model.parameters()), structlearn.schedule_free.AutoRate(model)
    hook.bind(optimizer)
    optimizer.rows = 2**19
    optimizer.init_state()
    _, tensors = flatten_state([optimizer.state_dict(), hook.state_dict()])
    parameters = sum(map(torch.numel, model.parameters()))
    assert parameters == 124_439_808
    assert 13 < sum(tensor.nbytes for tensor in tensors.values()) / parameters <= 14  # 12 without the bases
