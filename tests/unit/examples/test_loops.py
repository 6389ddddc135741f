"""The examples of training loops: they learn, and the methods do in each what they do in a plain loop."""

import importlib.util
import re
import runpy
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from devices import DEVICE, ON_CUDA
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import structlearn
from structlearn import methods as m

EXAMPLES = Path(__file__).parents[3] / "examples"
INPUTS = torch.randn(8, 14, 4, generator=torch.Generator().manual_seed(0)).to(DEVICE)
LABELS = INPUTS[..., :3].argmax(-1)
EXACTLY = {"rtol": 1e-5, "atol": 1e-6}


def needs(package):
    return pytest.mark.skipif(importlib.util.find_spec(package) is None, reason=f"not installed: {package}")


def started(environment, *command):
    ended = subprocess.run(
        [sys.executable, *map(str, command)], env=environment, capture_output=True, text=True, timeout=300, check=False
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        pytest.param(["loop_by_hand.py"], id="by_hand"),
        pytest.param(["loop_accelerate.py"], id="accelerate", marks=needs("accelerate")),
        pytest.param(["loop_lightning.py"], id="lightning", marks=needs("lightning")),
    ],
)
def test_an_example_learns_and_ends_with_a_smaller_network(environment, command):
    learnt(started(environment, EXAMPLES / command[0]))


@pytest.mark.slow
@needs("transformers")
def test_the_trainer_example_learns_and_saves_a_sparse_model(monkeypatch, capsys):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: int(ON_CUDA))  # Trainer takes all GPUs that it sees
    monkeypatch.syspath_prepend(EXAMPLES)
    assert runpy.run_path(str(EXAMPLES / "loop_trainer.py"))["accuracy"] > 0.8  # noqa: TID251
    assert "50% of the saved output layer is zero" in capsys.readouterr().out


def learnt(printed):
    assert len(re.findall(r"^epoch \d+: accuracy", printed, re.MULTILINE)) == 10
    accuracy, parameters = re.findall(r"^plain network: accuracy (\S+), (\d+) param", printed, re.MULTILINE)[0]
    assert float(accuracy) > 0.8  # by chance: 0.1
    assert int(parameters) < 30_000  # of 34110


def on_two_ranks(environment, body, folder):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    # The variables that torchrun sets.
    world = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": "2"}
    ranks = [environment | world | {"RANK": rank, "LOCAL_RANK": rank} for rank in "01"]
    with ThreadPoolExecutor(2) as pool:
        return "".join(pool.map(lambda env: started(env, body, EXAMPLES, folder), ranks))


@pytest.mark.slow
def test_processes_of_ddp_end_with_the_same_network(tmp_path, environment):
    body = tmp_path / "body.py"
    body.write_text(
        "import os, runpy, sys, torch\n"
        "sys.path.insert(0, sys.argv[1])\n"
        "run = runpy.run_path(f'{sys.argv[1]}/loop_ddp.py')['run']\n"
        "torch.save(run.export_model().state_dict(), f'{sys.argv[2]}/{os.environ[\"RANK\"]}.pt')\n"
    )
    learnt(on_two_ranks(environment, body, tmp_path))
    first, second = (torch.load(tmp_path / f"{rank}.pt") for rank in range(2))
    assert first.keys() == second.keys()
    assert all(torch.equal(first[name], second[name]) for name in first)


def prepared(*methods, **options):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 3)).to(DEVICE)
    run = structlearn.prepare(net, *methods, example=INPUTS[0])
    return run, run.optimizer(torch.optim.SGD, lr=0.1, momentum=0.9, **options)


def by_hand(*methods):
    """Weights after eight steps of the shortest loop."""
    run, optimizer = prepared(*methods)
    for inputs, labels in zip(INPUTS, LABELS, strict=True):
        run.loss(run.model(inputs), labels).backward()
        optimizer.step()
        optimizer.zero_grad()
    return run.model.state_dict()


@pytest.mark.device_ci
@pytest.mark.parametrize("proximal", [True, False])
@pytest.mark.parametrize("fused", [True, False])
@pytest.mark.parametrize("unscale", [True, False])
def test_the_penalty_is_the_same_with_accumulated_and_scaled_gradients(proximal, fused, unscale):
    methods = m.norm(strength=0.01, proximal=proximal), m.l2_penalty(strength=0.1)
    run, optimizer = prepared(*methods, fused=fused)
    scaler = torch.amp.GradScaler(DEVICE.type, init_scale=1024.0)
    for inputs, labels in zip(INPUTS, LABELS, strict=True):
        for part in range(2):
            loss = run.loss(run.model(inputs[part::2]), labels[part::2])
            scaler.scale(loss / 2).backward()
        if unscale:  # as before clipping
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    torch.testing.assert_close(run.model.state_dict(), by_hand(*methods), **EXACTLY)


@needs("lightning")
@pytest.mark.filterwarnings("ignore")
def test_lightnings_closure_trains_as_a_plain_loop_does(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    import lightning
    from loop_lightning import Digits

    methods = m.norm(strength=0.01), m.shade(strength=0.01), m.clip(norm=0.5)

    class Same(Digits):
        def __init__(self):
            lightning.LightningModule.__init__(self)
            self.run, self.made = prepared(*methods)
            self.model = self.run.model

        def configure_optimizers(self):
            return self.made

        def training_step(self, batch):
            return self.run.loss(self.model(batch[0]), batch[1])

        def on_train_epoch_end(self):
            pass

    trained = Same()
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = lightning.Trainer(max_epochs=1, devices=1, accelerator=DEVICE.type, **quiet)
    samples = TensorDataset(INPUTS.flatten(0, 1), LABELS.flatten())
    trainer.fit(trained, DataLoader(samples, batch_size=14))
    torch.testing.assert_close(trained.model.state_dict(), by_hand(*methods), **EXACTLY)


LIGHTNING_RANKS = """
import sys, warnings
warnings.simplefilter("ignore")
sys.path.insert(0, sys.argv[1])
import lightning, torch
from loop_lightning import DataLoader, Digits, load, network

path, loader = f"{sys.argv[2]}/last.ckpt", DataLoader(load()[1], batch_size=16)
for epochs, checkpoint in ((1, None), (2, path)):
    digits = Digits(network().append(torch.nn.BatchNorm1d(10)))
    trainer = lightning.Trainer(
        max_epochs=epochs, devices=2, accelerator="cpu", strategy="ddp", logger=False, enable_checkpointing=False
    )
    trainer.fit(digits, loader, loader, ckpt_path=checkpoint)
    trainer.save_checkpoint(path)
torch.save(dict(digits.named_parameters()), f"{sys.argv[2]}/{trainer.global_rank}.pt")
"""


@pytest.mark.slow
@pytest.mark.cpu("Lightning would need a GPU for each process")
@needs("lightning")
def test_lightning_prunes_and_resumes_on_several_devices(tmp_path, environment):
    (tmp_path / "body.py").write_text(LIGHTNING_RANKS)
    on_two_ranks(environment, tmp_path / "body.py", tmp_path)
    first, second = (torch.load(tmp_path / f"{rank}.pt") for rank in range(2))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert 15_000 < sum(map(torch.numel, first.values())) < 18_000  # of 34110
