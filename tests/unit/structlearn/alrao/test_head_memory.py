"""The warning that Alrao's heads cannot fit."""

import pytest
import torch
from torch import nn

from structlearn.alrao import Alrao, heads
from structlearn.alrao.head_memory import bytes_per_head


def language_model(count=10):
    return Alrao(nn.Sequential(nn.Embedding(100, 8), nn.Linear(8, 100)), heads=count)


@pytest.fixture
def one_megabyte(monkeypatch):
    monkeypatch.setattr(heads, "device_memory", lambda _: 1e6)


@pytest.mark.usefixtures("one_megabyte")
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:The .grad attribute")  # from within Dynamo
@pytest.mark.parametrize("mode", ["eager", "compiled"])
def test_the_first_batch_says_once_how_many_heads_can_fit(caplog, mode):
    def call_twice(model, *, fullgraph):
        if mode == "compiled":
            torch.compiler.reset()
            model = torch.compile(model, backend="eager", fullgraph=fullgraph)
        for _ in range(2):
            model(torch.randint(100, (4, 32)))

    call_twice(language_model(3), fullgraph=True)
    assert "alrao:" not in caplog.text
    call_twice(language_model(4), fullgraph=False)
    (message,) = [text for text in caplog.messages if text.startswith("alrao:")]
    assert "128 predictions" in message
    assert "optimizer.heads) to 3 at most" in message


@pytest.mark.usefixtures("one_megabyte")
def test_fewer_heads_are_not_advised_if_one_is_too_large(caplog):
    language_model()(torch.randint(100, (16, 32)))
    assert "even heads=1" in caplog.text


@pytest.mark.usefixtures("one_megabyte")
def test_weights_that_cannot_fit_are_reported_without_a_batch(caplog):
    language_model(400)
    assert "for their weights" in caplog.text


@pytest.mark.gpu
def test_the_estimate_is_just_below_the_memory_that_the_loss_takes():
    model, tokens = language_model(), torch.randint(100, (16, 32))
    model(tokens)  # cuBLAS allocates its workspace
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    model.loss(model(tokens), tokens)
    estimate = 10 * bytes_per_head(model.heads.weight, tokens.numel(), training=True)
    assert estimate <= torch.cuda.max_memory_allocated() - before <= 1.2 * estimate
