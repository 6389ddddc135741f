"""structlearn with Lightning.

    python examples/loop_lightning.py

The module returns the optimizer, whose steps prune the network to half of its FLOPs.
"""

from typing import Any

import lightning
import torch
from digits import load, network, tell
from torch import Tensor, nn
from torch.utils.data import DataLoader

import structlearn
from structlearn import methods as m


class Digits(lightning.LightningModule):
    """A network trained with methods of structlearn."""

    def __init__(self, net: nn.Module) -> None:
        super().__init__()
        self.model = net

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return the optimizer."""
        return structlearn.optimizer(self, m.budget(flops=0.5), steps=int(self.trainer.estimated_stepping_batches))

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Give the layers their pruned sizes: Lightning loads the weights before it asks for the optimizer."""
        structlearn.load_pruned(checkpoint["state_dict"], self)

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Return the loss of a batch."""
        images, labels = batch
        return nn.functional.cross_entropy(self.model(images), labels)

    def validation_step(self, batch: list[Tensor]) -> None:
        """Log the accuracy."""
        images, labels = batch
        self.log("accuracy", (self.model(images).argmax(-1) == labels).float().mean())

    def on_train_epoch_end(self) -> None:
        """Print the accuracy of the validation."""
        score = self.trainer.callback_metrics["accuracy"].item()
        print(f"epoch {self.current_epoch + 1}: accuracy {score:.3f}")


if __name__ == "__main__":
    lightning.seed_everything(0)
    training, test = load()
    digits = Digits(network())
    trainer = lightning.Trainer(max_epochs=10, devices=1, logger=False, enable_checkpointing=False)
    trainer.fit(digits, DataLoader(training, batch_size=28, shuffle=True), DataLoader(test, batch_size=397))
    tell("plain network", digits.model, test)
