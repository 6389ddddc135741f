"""Models as training scripts have them: they sample, keep tensors, take their state, or pass messages in a graph."""

import copy
import linecache
from collections import deque

import pytest
import torch
from torch import nn
from torch.distributions import Categorical, Normal
from torch.nn import functional

import structlearn
from structlearn import methods
from structlearn.structure import Plan, Structure
from structlearn.structure.verify import outgoing_entries, wrong_set_reasons, zero_entries
from structlearn.torch_utils.flop_count import count_flops

X = torch.randn(6, 5, generator=torch.Generator().manual_seed(0))
STEPS = X.view(3, 2, 5)


class Between(nn.Module):
    """Three layers, with a function of the model and the features after the second."""

    def __init__(self, function):
        super().__init__()
        self.first, self.second, self.head = nn.Linear(5, 24), nn.Linear(24, 12), nn.Linear(12, 3)
        self.function = function

    def forward(self, x):
        return self.head(self.function(self, self.second(self.first(x).tanh())))


def mask_odd_units(structure):
    plan = Plan({name: tuple(range(0, width, 2)) for name, width in structure.widths.items()})
    zero_entries(outgoing_entries(structure, plan))
    return plan


def begin(model, example, **options):
    run = structlearn.prepare(model, methods.budget(flops=0.5, **options), example=example, steps=20)
    return run, run.optimizer(torch.optim.SGD, lr=0.05)


def step(optimizer, loss):
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()


def assert_pruned_equals_masked_and_reloaded(build, example, widths, folder):
    model = build()
    structure = Structure(model, example)
    assert (structure.widths, wrong_set_reasons(structure, example)) == (widths, {})
    plan = mask_odd_units(structure)
    masked = model(*example)
    structure.apply(plan)
    torch.testing.assert_close(model(*example), masked)
    structlearn.save_pruned(model, folder)
    assert torch.equal(structlearn.load_pruned(folder, build())(*example), model(*example))


@pytest.mark.parametrize(
    "sample",
    [
        lambda _, x: x + torch.randn_like(x),
        lambda _, x: x * torch.rand(x.shape, device=x.device),
        lambda _, x: Normal(x, x.exp()).rsample(),
        lambda _, x: Normal(x, 1.0).sample(),
        lambda _, x: functional.dropout(x),
        lambda _, x: x.sigmoid().bernoulli() * Categorical(x.new_ones(6, 1, 4)).sample(),
    ],
)
def test_sampling_fixes_no_set_and_leaves_the_generator_alone(sample):
    model = Between(sample)
    before = torch.get_rng_state()
    structure = Structure(model, X)
    assert (structure.widths, wrong_set_reasons(structure, X)) == ({"first": 24, "second": 12}, {})
    assert torch.equal(torch.get_rng_state(), before)


def remember(model, x):
    model.policy = Normal(x, 1.0)
    model.memory.append(x)
    return x


def test_a_policy_that_keeps_its_graph_is_pruned_and_remembers_only_its_own_calls():
    model = Between(remember)
    model.memory = deque()
    optimizer = structlearn.optimizer(model, methods.budget(flops=0.5), steps=20)
    for _ in range(10):
        step(optimizer, model(X).square().mean())
    assert count_flops(model, X) <= count_flops(Between(lambda _, x: x), X) / 2
    assert len(model.memory) == 10


def smooth(model, x):
    model.last = x + getattr(model, "last", 0)
    return model.last


@pytest.mark.parametrize(
    ("function", "text", "code"),
    [
        (lambda _, x: x.view(6, 12), "hard-coded size", "x.view(6, 12)"),
        (lambda _, x: x.cumsum(1), "cumsum operates along them", "x.cumsum(1)"),
        (lambda _, x: torch.randn_like(x) + x * torch.arange(x.shape[1], device=x.device), "output changes", "arange"),
        (smooth, "fails when its layers are smaller", "model.last = x +"),
    ],
)
def test_one_set_stays_whole_with_its_reason_and_line(function, text, code):
    structure = begin(Between(function), X)[0].structure
    reason = structure.reasons["second"]
    assert (structure.widths, reason.file) == ({"first": 24}, __file__)
    assert text in reason.text
    assert code in linecache.getline(reason.file, reason.line)


def test_a_layer_before_the_last_softmax_is_the_output():
    structure = Structure(nn.Sequential(nn.Linear(5, 3), nn.LogSoftmax(1)), X)
    assert str(structure.reasons["0"]) == "they are the model's output"


def test_a_hard_coded_size_far_from_its_layer_fixes_no_other_set():
    class Late(nn.Sequential):
        def forward(self, x):
            output = super().forward(x)
            assert len(self[0].weight) == 5
            return output

    structure = Structure(Late(*(nn.Linear(5, 5) for _ in range(10))), X)
    assert list(structure.fixed) == ["0", "9"]


class Recurrent(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.cells, self.unrelated = 16, 16
        self.rnn, self.head = kind(5, 16, 2), nn.Linear(16, 3)

    def init_hidden(self, rows):
        zeros = self.head.weight.new_zeros(2, rows, self.cells)
        return (zeros, zeros) if self.rnn.mode == "LSTM" else zeros

    def forward(self, x, state=None):
        features, state = self.rnn(x, state)
        return self.head(features[-1]), state


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU])
@pytest.mark.parametrize("is_given", [True, False])
def test_a_state_is_carried_across_cuts_and_into_the_reloaded_model(kind, is_given, tmp_path):
    model = Recurrent(kind)
    structure = Structure(model, (STEPS, model.init_hidden(2)) if is_given else STEPS)
    state = uncut = model(STEPS)[1]
    for _ in range(2):
        plan = mask_odd_units(structure)
        masked = model(STEPS, state)[0]
        structure.apply(plan)
        torch.testing.assert_close(model.forward(STEPS, state)[0], masked)
        output, state = model(STEPS, state=state)
        torch.testing.assert_close(output, masked)
    structlearn.save_pruned(model, tmp_path)
    again = structlearn.load_pruned(tmp_path, Recurrent(kind))
    assert (again.cells, again.unrelated, state[0].shape[-1]) == (4, 16, 4)
    for given in (uncut, state, again.init_hidden(2), None):
        assert torch.equal(again(STEPS, given)[0], model(STEPS, given)[0])


@pytest.mark.parametrize("distill", [False, True])
def test_a_loop_that_carries_a_state_resumes_exactly(distill):
    class Named(Recurrent):
        def forward(self, x, state):
            return dict(zip(("logits", "state"), super().forward(x, state), strict=True))

    def train(run, optimizer, state):
        for _ in range(6):
            output, state = run.model(STEPS, state.detach()).values()
            step(optimizer, run.loss(output, torch.arange(2)))
        return state

    model = Named(nn.GRU)
    example = (STEPS, model.init_hidden(2))
    first, second = begin(model, example, distill=distill), begin(model, example, distill=distill)
    state = train(*first, example[1])
    second[0].load_state_dict(copy.deepcopy(first[0].state_dict()))
    assert torch.equal(train(*first, state), train(*second, state))
    assert count_flops(first[0].export_model(), example) <= count_flops(model, example) / 2


class Elman(nn.Module):
    def __init__(self):
        super().__init__()
        self.cell, self.head = nn.Linear(5 + 8, 8), nn.Linear(8, 3)

    def forward(self, x, hidden):
        hidden = self.cell(torch.cat([x, hidden], 1)).tanh()
        return self.head(hidden), hidden


def test_a_custom_cell_with_its_state_is_cut():
    model, hidden = Elman(), torch.randn(6, 8)
    structure = Structure(model, (X, hidden))
    plan = mask_odd_units(structure)
    output, state = model(X, hidden)
    structure.apply(plan)
    torch.testing.assert_close(model(X, hidden[:, ::2]), (output, state[:, ::2]))
    torch.testing.assert_close(model(X, hidden), (output, state[:, ::2]))


def test_a_state_of_a_literal_size_and_a_learned_one_are_cut(tmp_path):
    class Cells(nn.Module):
        def __init__(self):
            super().__init__()
            self.low, self.high, self.head = nn.LSTMCell(5, 8), nn.GRUCell(8, 4), nn.Linear(4, 3)
            self.start = nn.Parameter(torch.randn(1, 4))

        def forward(self, x):
            low = self.low(x, (x.new_zeros(6, 8), x.new_zeros(6, 8)))[0]
            return self.head(self.high(low, self.start.expand(6, -1)))

    assert_pruned_equals_masked_and_reloaded(Cells, (X,), {"low": 8, "high": 4}, tmp_path)
    assert count_flops(Cells(), X) == 2 * (32 * 13 + 12 * 12 + 12)


class Graph(nn.Module):
    def __init__(self, how):
        super().__init__()
        self.how, self.size = how, 8
        self.inner, self.ends = nn.Parameter(torch.randn(5, 8)), nn.Parameter(torch.randn(16, 1))
        self.outer, self.last = nn.Parameter(torch.randn(8, 4)), nn.Parameter(torch.randn(4, 3))

    def forward(self, x, links):
        nodes, (target, source) = x @ self.inner, links.nonzero().T
        scores = nodes @ self.ends[: self.size] + (nodes @ self.ends[self.size :]).T
        nodes = scores.masked_fill(links == 0, -torch.inf).softmax(1) @ nodes
        messages = nodes[source]
        if self.how == "sparse":
            nodes = torch.sparse.mm(links.to_sparse(), nodes)
        elif self.how == "index":
            nodes = nodes.new_zeros(nodes.shape).index_add_(0, target, messages)
        else:
            nodes = torch.zeros_like(nodes).scatter_add(0, target[:, None].expand_as(messages), messages)
        return (nodes @ self.outer).tanh() @ self.last


@pytest.mark.parametrize("how", ["index", "scatter", pytest.param("sparse", marks=pytest.mark.cpu)])
def test_a_graph_network_with_bare_parameters_is_cut(how, tmp_path):
    example = (X, torch.ones(6, 6).tril())
    assert_pruned_equals_masked_and_reloaded(lambda: Graph(how), example, {"inner": 8, "outer": 4}, tmp_path)


def test_sets_that_earlier_releases_left_whole_do_not_take_the_names_in_stored_plans():
    model = Between(lambda model, x: x * model.graph(x.new_ones(6, 5) * x.sum(), x.new_ones(6, 6)).sum())
    model.graph = Graph("index")
    assert Structure(model, X).widths == {"first": 24, "graph/1": 8, "graph": 4}


def test_a_stored_plan_that_knew_only_some_sets_of_a_block_removes_it():
    class Residual(nn.Sequential):
        def forward(self, x):
            return x + super().forward(x)

    run, _ = begin(nn.Sequential(Residual(Between(lambda _, x: x), nn.Linear(3, 5)), nn.Linear(5, 2)), X)
    run.cut_to({"plan": {"0.0.first": []}})
    assert torch.equal(run.model(X), run.model[1](X))


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.heads, self.width, self.fused, self.merge = 4, 8, nn.Linear(8, 24), nn.Linear(8, 8)

    def forward(self, x):
        shape = (*x.shape[:2], self.heads, x.shape[2] // self.heads)
        query, key, value = (part.view(shape).transpose(1, 2) for part in self.fused(x).split(self.width, 2))
        return x + self.merge(((query @ key.mT).softmax(-1) @ value).transpose(1, 2).reshape(x.shape))


def test_heads_that_divide_the_width_are_cut_with_it(tmp_path):
    def build():
        return nn.Sequential(nn.Linear(5, 8), Attention(), Attention(), nn.Linear(8, 3))

    assert_pruned_equals_masked_and_reloaded(build, (STEPS,), {"0": 4}, tmp_path)


def test_a_pixel_shuffle_loses_whole_channels(tmp_path):
    def build():
        return nn.Sequential(nn.Conv2d(3, 16, 1), nn.PixelShuffle(2), nn.Conv2d(4, 3, 1))

    assert_pruned_equals_masked_and_reloaded(build, (STEPS[None],), {"0": 4}, tmp_path)


@pytest.mark.parametrize("by_sibling", [False, True])
def test_sizes_follow_in_modules_whose_forward_is_called_directly(by_sibling, tmp_path):
    class Heads(nn.Module):
        def __init__(self):
            super().__init__()
            self.size, self.heads, self.fused, self.merge = 8, 4, nn.Linear(5, 96), nn.Linear(32, 5)

        def forward(self, x):
            parts = [part.view(3, 2, self.heads, self.size).transpose(1, 2) for part in self.fused(x).chunk(3, 2)]
            return self.merge(functional.scaled_dot_product_attention(*parts).transpose(1, 2).flatten(2))

    class Residual(nn.Module):
        def forward(self, x, branch):
            return x + branch(x)

    class Block(nn.Sequential):
        def forward(self, x):
            return self[1](x, self[0].forward) if by_sibling else x + self[0].forward(x)

    def build():
        return nn.Sequential(Block(Heads(), Residual()), Block(Heads(), Residual()))

    assert_pruned_equals_masked_and_reloaded(build, (STEPS,), {"0.0.fused": 4, "1.0.fused": 4}, tmp_path)


def test_the_directions_of_a_recurrent_layer_may_be_sliced_apart(tmp_path):
    class Directions(nn.Module):
        def __init__(self):
            super().__init__()
            self.size, self.rnn, self.head = 8, nn.GRU(5, 8, bidirectional=True), nn.Linear(8, 3)

        def forward(self, x):
            both = self.rnn(x)[0]
            return self.head(both[-1, :, : self.size] + both[0, :, self.size :])

    assert_pruned_equals_masked_and_reloaded(Directions, (STEPS,), {"rnn": 8}, tmp_path)


@pytest.mark.parametrize(
    "function",
    [lambda _, x: x.max(1).values, lambda model, x: x.add_(x + model.positions[:2])],
    ids=["maximum", "in-place sum"],
)
def test_units_pass_operators_that_fix_only_the_positions(function, tmp_path):
    def build():
        model = Between(function)
        model.positions = nn.Parameter(torch.randn(7, 12))
        return model

    assert_pruned_equals_masked_and_reloaded(build, (STEPS,), {"first": 24, "second": 12}, tmp_path)
    assert Structure(build(), STEPS, ["channels"]).widths == {"first": 24}


@pytest.mark.parametrize(
    ("reduce", "is_cut"),
    [
        (lambda x, normalized: (x * normalized).sum(1), True),
        (lambda _, normalized: (normalized * normalized).sum(1) / 12, False),
        (lambda _, normalized: normalized.max(1).values, False),
    ],
)
def test_a_normalized_width_passes_only_a_dot_product(reduce, is_cut):
    model = Between(lambda _, x: x * reduce(x, functional.layer_norm(x, x.shape[1:]))[:, None])
    assert ("second" in begin(model, X)[0].structure.widths) == is_cut


@pytest.mark.parametrize("name", ["decoder", "deconv"])
def test_a_deconvolution_is_not_taken_for_a_decoder(name):
    model = nn.Sequential(nn.Linear(5, 8))
    model.add_module(name, nn.Linear(8, 5))
    assert bool(Structure(model, X).protected) == (name == "decoder")


@pytest.mark.parametrize("is_copy", [True, False])
def test_a_target_network_is_named_in_the_first_step_and_can_follow_the_cuts(is_copy, caplog):
    class Values(Between):
        pass

    model = Values(lambda _, x: x)
    target = copy.deepcopy(model) if is_copy else Values(model.function)
    optimizer = structlearn.optimizer(model, methods.budget(flops=0.5), steps=20)
    for _ in range(10):
        step(optimizer, model(X).square().mean())
        assert caplog.text.count("another Values has the same weights") == is_copy
        structlearn.load_pruned(model.state_dict(), target)
    assert torch.equal(target(X), model.eval()(X))


def test_a_model_may_hold_a_dict_whose_keys_are_its_attributes():
    class Options(dict):
        __getattr__ = dict.__getitem__

    model = nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 2))
    model.options = Options(dropout=0.3)
    run = structlearn.prepare(model, structlearn.methods.budget(flops=0.5), example=torch.randn(2, 4), steps=10)
    run.optimizer()
    assert run.structure.widths == {"0": 16}
    assert run.model.options.dropout == 0.3
    assert run.model.options is not model.options
