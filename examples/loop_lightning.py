"""structlearn with Lightning, on one device.

    python examples/loop_lightning.py

The module returns the optimiser of the run, and Lightning's own steps do the rest: the methods hang on them.
"""

import lightning
import torch
from digits import load, network, tell
from torch import Tensor, nn
from torch.utils.data import DataLoader

import structlearn
from structlearn import methods as m


class Digits(lightning.LightningModule):
    """A network trained with methods of structlearn."""

    def __init__(self, net: nn.Module, example: Tensor) -> None:
        super().__init__()
        self.run = structlearn.prepare(net, m.auto(), m.norm(strength=5e-4, threshold=0.05), example=example)
        self.model = self.run.model

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return the optimiser; by now the network is on its device."""
        if self.trainer.world_size > 1:
            raise ValueError("Lightning cannot wrap a network again after units were removed; use devices=1")
        return self.run.optimizer()

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Return the loss of a batch."""
        images, labels = batch
        return self.run.loss(self.model(images), labels)

    def validation_step(self, batch: list[Tensor]) -> None:
        """Log the accuracy."""
        images, labels = batch
        self.log("accuracy", (self.model(images).argmax(-1) == labels).float().mean())

    def on_train_epoch_end(self) -> None:
        """Remove units, after the validation."""
        score = self.trainer.callback_metrics["accuracy"].item()
        print(f"epoch {self.current_epoch + 1}: accuracy {score:.3f}")
        self.run.end_epoch(score)


if __name__ == "__main__":
    lightning.seed_everything(0)
    training, test = load()
    digits = Digits(network(), example=training.tensors[0][:2])
    trainer = lightning.Trainer(max_epochs=10, devices=1, logger=False, enable_checkpointing=False)
    trainer.fit(digits, DataLoader(training, batch_size=28, shuffle=True), DataLoader(test, batch_size=397))
    tell("plain network", digits.run.export_model(), test)
