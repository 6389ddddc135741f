"""Every method, optimizer and codec computes on the device what it does on the CPU, and makes the host wait nowhere."""

from collections import Counter

import pytest
import torch
from devices import DEVICE, host_waits
from torch import nn

import structlearn
from structlearn import methods
from structlearn.arguments.method_defaults import CODEC_BLOCK
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange.compressed.codecs import CODECS
from structlearn.hpc.methods.build_optimizer import build_optimizer
from structlearn.methods.method import Method

pytestmark = pytest.mark.gpu
METHODS = {name: kind for name, kind in vars(methods).items() if isinstance(kind, type) and issubclass(kind, Method)}
RANDOM = {
    *("dropout", "dropconnect", "targeted_dropout", "variational", "reve"),
    *("input_noise", "weight_noise", "label_noise", "norm_noise"),
}
"""Methods that draw from the device's generator."""
DELAYED_READS = {
    "auto": "DelayedRead.read (event)",
    "alrao": "DelayedFlags.seen (event)",
    "alrao_adam": "DelayedFlags.seen (event)",
}


def network():
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(1, 16, 3), nn.BatchNorm2d(16), nn.ReLU(), nn.Flatten(),
        nn.Linear(576, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 10),
    )  # fmt: skip


def batch(device):
    torch.manual_seed(1)
    return torch.randn(64, 1, 8, 8).to(device), torch.randint(10, (64,)).to(device)


def four_steps(compute_loss, optimizer):
    """Return the losses, and the waits after the first step, which may build tables and compile."""
    losses, later_waits = [], Counter()
    for step in range(4):
        with host_waits() as waits:
            loss = compute_loss()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        losses.append(loss.item())
        if step:
            later_waits += waits
    return losses, later_waits


def prepared(name, x, y):
    options = {
        "bn_lasso": {"strength": 1e-3},
        "budget": {"flops": 0.5, "until_step": 5},  # it cuts after the first and the fifth step
        "distill": {"teacher": network()},
        "gossip": {"rho": 0.5},
        "local_sgd": {"tau": 2},
        "norm": {"strength": 1e-3},
        "swa": {"steps": 4},
    }
    method = METHODS[name](**options.get(name, {}))
    run = structlearn.prepare(network().to(x.device), method, example=x[:2], batches=[(x, y)], samples=1000, seed=0)
    return run, run.optimizer()


def two_epochs(name, device):
    x, y = batch(device)
    run, optimizer = prepared(name, x, y)
    all_losses = []
    for epoch in range(2):
        losses, waits = four_steps(lambda: run.loss(run.model(x), y), optimizer)
        assert set(waits) <= {DELAYED_READS.get(name)}
        all_losses += losses
        run.end_epoch(0.5 + epoch)
        if run.sparsifier is not None:
            run.next_level()
    return run, optimizer, all_losses


@pytest.mark.parametrize("name", METHODS)
def test_a_method_trains_as_on_the_cpu_resumes_from_a_cpu_file_and_exports(name, tmp_path):
    run, optimizer, losses = two_epochs(name, DEVICE)
    if name not in RANDOM:
        assert losses == pytest.approx(two_epochs(name, "cpu")[2], rel=1e-3)

    x, y = batch(DEVICE)
    torch.save(run.state_dict(), tmp_path / "state.pt")
    resumed, resumed_optimizer = prepared(name, x, y)
    resumed.load_state_dict(torch.load(tmp_path / "state.pt", map_location="cpu", weights_only=True))

    def continued(run, optimizer):
        torch.manual_seed(2)
        losses, _ = four_steps(lambda: run.loss(run.model(x), y), optimizer)
        return torch.tensor(losses), run.export_model().eval()(x)

    torch.testing.assert_close(continued(resumed, resumed_optimizer), continued(run, optimizer))


@pytest.mark.parametrize("name", ["sgd", "adam", "adagrad", "rmsprop"])
def test_an_optimizer_of_a_run_trains_as_on_the_cpu(name):
    def train(device):
        (x, y), model = batch(device), network().to(device)
        optimizer = build_optimizer(validate_config({"optimizer": {"name": name}}).optimizer, model)
        return four_steps(lambda: nn.functional.cross_entropy(model(x), y), optimizer)

    losses, waits = train(DEVICE)
    assert not waits
    assert losses == pytest.approx(train("cpu")[0], rel=1e-3)


@pytest.mark.parametrize("codec", CODECS.values(), ids=CODECS)
def test_a_codec_decodes_as_on_the_cpu(codec):
    blocks = torch.randn(64, CODEC_BLOCK)
    on_device = blocks.to(DEVICE)
    codec.decode(codec.encode(on_device))  # the first call builds tables
    with host_waits() as waits:
        encoded = codec.encode(on_device)
        decoded = codec.decode(encoded)
    assert not waits
    assert torch.equal(decoded.cpu(), codec.decode(encoded.cpu()))
    error_on_cpu = (codec.decode(codec.encode(blocks)) - blocks).norm().item()
    assert (decoded.cpu() - blocks).norm().item() == pytest.approx(error_on_cpu, rel=1e-3)
