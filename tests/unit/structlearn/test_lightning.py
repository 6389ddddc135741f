"""A Lightning script with `JobCallback` ends the same, however often it is interrupted."""

import runpy
import signal
import sys
from pathlib import Path

import pytest
import torch
from script_attempts import attempt, interrupt, tables
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

lightning = pytest.importorskip("lightning")

from lightning.pytorch.callbacks import EarlyStopping  # noqa: E402
from lightning.pytorch.plugins.environments import SLURMEnvironment  # noqa: E402

from structlearn.lightning import JobCallback, _callback_class  # noqa: E402

pytestmark = [pytest.mark.device_ci, pytest.mark.filterwarnings("ignore:::lightning", "ignore:::torch.utils._pytree")]
EXAMPLE = Path(__file__).parents[3] / "examples" / "scripts" / "with_lightning.py"


class Module(lightning.LightningModule):
    def __init__(self, interruptions):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 1))
        self.interruptions = interruptions

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), lr=0.05)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1, threshold=0.9, factor=0.5)
        steps = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        schedules = [{"scheduler": plateau, "monitor": "val/loss", "strict": False}]
        return [optimizer], [*schedules, {"scheduler": steps, "interval": "step"}]

    def loss(self, batch):
        return (self.net(batch[0]) - batch[1]).square().mean()

    def training_step(self, batch, index):
        if how := self.interruptions.pop((self.current_epoch, index), None):
            interrupt(how)
        self.log("loss", loss := self.loss(batch), on_step=True, on_epoch=True)
        return loss

    def validation_step(self, batch):
        self.log("val/loss", self.loss(batch))

    def test_step(self, batch):
        self.log("test_loss", self.loss(batch))

    def on_train_epoch_end(self):
        self.log("lr", self.optimizers().param_groups[0]["lr"])


def train(interruptions, *, own_generator=False, callbacks=list, plugins=list, **options):
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(32, 4), torch.randn(32, 1))
    generator = torch.Generator().manual_seed(1) if own_generator else None
    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
    options = {"devices": 1, "max_epochs": 6, "log_every_n_steps": 2, "plugins": plugins(), **quiet, **options}
    trainer, module = lightning.Trainer(callbacks=[*callbacks(), JobCallback()], **options), Module(interruptions)
    trainer.fit(module, DataLoader(data, 8, shuffle=True, generator=generator), DataLoader(data, 16))
    trainer.test(module, DataLoader(data, 16), verbose=False)
    return trainer.global_step, [each.tolist() for each in module.state_dict().values()]


@pytest.mark.parametrize(
    ("options", "epochs"),
    [
        ({"plugins": lambda: [SLURMEnvironment(auto_requeue=True)]}, 6),
        ({"check_val_every_n_epoch": 2, "accumulate_grad_batches": 3, "own_generator": True}, 6),
        ({"max_epochs": -1, "max_steps": 22, "val_check_interval": 0.5}, 6),
        ({"callbacks": lambda: [EarlyStopping("val/loss", min_delta=100, patience=4)]}, 5),
    ],
)
def test_an_interrupted_fit_ends_as_an_undisturbed_one(tmp_path, options, epochs):
    whole = attempt(tmp_path / "whole", lambda: train({}, **options))
    planned = {(1, 1): signal.SIGUSR1, (2, 2): "kill", (3, 0): signal.SIGTERM}
    ends = [attempt(tmp_path / "run", lambda: train(planned, **options), rung) for rung in (1, 0, 0, 0, 0, 0)]
    assert ends == ["rung", "signal", "killed", "signal", whole, whole]
    assert tables(tmp_path / "run") == tables(tmp_path / "whole")
    rows, steps = tables(tmp_path / "run")
    assert [row["epoch"] for row in rows] == list(range(1, epochs + 1))
    assert rows[-1].keys() == {"epoch", "step", "loss", "val/loss", "lr", "test_loss"}
    assert [row["step"] for row in steps] == list(range(2, whole[0] + 1, 2))
    assert ("val/loss" in rows[0]) == ("check_val_every_n_epoch" not in options)  # the sanity check is no epoch


def test_outside_a_sweep_the_callback_changes_and_writes_nothing(tmp_path, monkeypatch):
    inside = attempt(tmp_path / "run", lambda: train({}))
    monkeypatch.chdir(tmp_path)
    assert train({}) == inside
    assert [path.name for path in tmp_path.iterdir()] == ["run"]


def test_the_callback_belongs_to_the_package_that_the_script_has_imported(monkeypatch):
    other = type(sys)("pytorch_lightning")
    other.Callback = object
    monkeypatch.setitem(sys.modules, "pytorch_lightning", other)
    assert _callback_class() is lightning.Callback
    monkeypatch.delitem(sys.modules, "lightning.pytorch")
    assert _callback_class() is object


def test_the_example_has_two_added_lines_and_resumes(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["with_lightning.py", "--epochs", "2"])
    monkeypatch.setenv("PL_GLOBAL_SEED", "0")
    assert EXAMPLE.read_text().count("# added") == 2
    for name, rung in (("whole", 0), ("run", 1), ("run", 0)):
        attempt(tmp_path / name, lambda: runpy.run_path(str(EXAMPLE)), rung)  # noqa: TID251
    assert tables(tmp_path / "run") == tables(tmp_path / "whole")
    assert tables(tmp_path / "run")[0][-1]["val_acc"] > 0.7
