"""Recurrent models that read values, such as the lengths of packed sequences, which must stay on the CPU."""

import copy

import pytest
import torch
from torch import nn
from torch.utils._pytree import tree_map_only

import structlearn
from structlearn import methods
from structlearn.structure import Structure
from structlearn.structure.verify import verify
from structlearn.torch_utils.example_inputs import place_arguments
from structlearn.torch_utils.flop_count import count_flops
from structlearn.torch_utils.unfused_kernels import UNFUSED_CELLS

pytestmark = pytest.mark.filterwarnings("ignore:PyTorch was compiled without cuDNN", "ignore:RNN module weights")


class Classifier(nn.Module):
    def __init__(self, device, kind=nn.LSTM, *, packs=True):
        super().__init__()
        self.words, self.rnn = nn.Embedding(20, 16), kind(16, 24, batch_first=True)
        self.head = nn.Sequential(nn.BatchNorm1d(24), nn.ReLU(), nn.Linear(24, 3))
        self.packs, self.device = packs, device
        self.to(device)

    def forward(self, tokens, lengths):
        x = self.words(tokens[:, : int(lengths.max())])
        if self.packs:
            x = nn.utils.rnn.pack_padded_sequence(x, lengths, batch_first=True, enforce_sorted=False)
        state = self.rnn(x)[1]
        hidden = state[0] if isinstance(state, tuple) else state
        return self.head(hidden[-1]) + torch.zeros(3, device=self.device)  # so a copy on another device fails


def batch(device):
    tokens = torch.arange(12, device=device).view(4, 3)
    return (tokens, torch.tensor([3, 1, 3, 2], device="cpu")), tokens[:, 0] % 2


def train(run, steps):
    inputs, targets = batch("cuda")
    optimizer = run.optimizer()
    for _ in range(steps):
        run.loss(run.model(*inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
    return run


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
@pytest.mark.parametrize(("kind", "packs"), [(nn.LSTM, True), (nn.LSTM, False), (nn.GRU, True)])
def test_recurrent_layers_can_be_pruned_in_a_model_that_reads_values(device, kind, packs):
    model, (inputs, _) = Classifier(device, kind, packs=packs), batch(device)
    assert Structure(model, inputs).widths == {"words": 16, "rnn": 24}
    verify(model, inputs)
    assert torch.backends.mkldnn.enabled
    assert torch.backends.cudnn.enabled


@pytest.mark.gpu
def test_the_rest_of_an_example_that_is_partly_on_the_device_is_moved_if_the_model_takes_it_there():
    example = torch.ones(2, 3, device="cuda"), torch.ones(2, 3, device="cpu")
    assert place_arguments(nn.Bilinear(3, 3, 1).cuda(), example, "cuda")[1].is_cuda
    (tokens, lengths), _ = batch("cuda")
    assert place_arguments(Classifier("cuda"), (tokens, lengths.short()), "cuda")[1].is_cpu


@pytest.mark.gpu
@pytest.mark.parametrize("tokens_device", ["cpu", "cuda"])
def test_of_two_integer_vectors_only_the_lengths_stay_and_that_is_tried_once(tokens_device):
    calls = []

    class WithSpeakers(nn.Module):
        def __init__(self):
            super().__init__()
            self.classifier, self.offsets = Classifier("cuda"), nn.Embedding(1, 1, device="cuda")

        def forward(self, tokens, speakers, lengths):
            calls.append(len(tokens))
            return self.classifier(tokens, lengths) + self.offsets(speakers)

    model, ((tokens, lengths), _) = WithSpeakers(), batch(tokens_device)
    for _ in range(2):
        calls.clear()
        placed = place_arguments(model, (tokens, torch.zeros_like(lengths), lengths), "cuda")
        assert [tensor.is_cuda for tensor in placed] == [True, True, False]
    assert not calls


def test_unfused_cells_compute_what_torch_does():
    x, state = torch.randn(2, 3), torch.randn(2, 4)
    lstm, gru = nn.LSTMCell(3, 4), nn.GRUCell(3, 4)
    for name, cell, expected in (("lstm", lstm, lstm(x, (state, state))), ("gru", gru, (gru(x, state),))):
        unfused = UNFUSED_CELLS[f"aten._thnn_fused_{name}_cell"]
        results = unfused(x @ cell.weight_ih.T, state @ cell.weight_hh.T, state, cell.bias_ih, cell.bias_hh)
        torch.testing.assert_close(results[:-1], expected)


@pytest.mark.gpu
@pytest.mark.parametrize(("example_device", "trained"), [("cpu", False), ("cuda", True)])
def test_a_budget_is_met_with_lengths_on_the_cpu(example_device, trained):
    model, (inputs, _) = Classifier("cuda"), batch("cuda")
    method = methods.budget(flops=0.5, until_step=2)
    run = structlearn.prepare(model, method, example=batch(example_device)[0], steps=3, trained=trained)
    assert count_flops(train(run, 3).export_model(), inputs) <= count_flops(model, inputs) / 2


@pytest.mark.gpu
@pytest.mark.parametrize("example_device", ["cpu", "cuda"])
@pytest.mark.parametrize("name", ["distill", "scala", "shade", "snip", "swa"])
def test_methods_that_call_the_model_leave_lengths_on_the_cpu(name, example_device):
    options = {"distill": {"teacher": Classifier("cuda")}, "swa": {"steps": 2}}.get(name, {})
    run = structlearn.prepare(Classifier("cuda"), getattr(methods, name)(**options), batches=[batch(example_device)])
    assert train(run, 2).export_model()(*batch("cuda")[0]).isfinite().all()


@pytest.mark.gpu
@pytest.mark.parametrize("map_location", ["cpu", "cuda"])
def test_auto_replays_lengths_on_the_cpu_after_a_resume(map_location):
    first, resumed = (train(structlearn.prepare(Classifier("cuda"), methods.auto()), steps) for steps in (2, 0))
    state = copy.deepcopy(first.state_dict())
    resumed.load_state_dict(tree_map_only(torch.Tensor, lambda tensor: tensor.to(map_location), state))
    inputs, _ = batch("cuda")
    torch.testing.assert_close(resumed.export_model()(*inputs), first.export_model()(*inputs))
