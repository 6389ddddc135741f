"""A Lightning script on scikit-learn's digits. The marked lines make it a run of a sweep.

python examples/scripts/with_lightning.py --lr 0.05
structlearn submit examples/scripts/with_lightning.yaml --cluster local
"""

import argparse

import lightning
import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from structlearn.lightning import JobCallback  # added


class Classifier(lightning.LightningModule):
    """A network with one hidden layer."""

    def __init__(self, lr: float, dropout: float) -> None:
        super().__init__()
        self.lr = lr
        self.net = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Dropout(dropout), nn.Linear(128, 10))

    def configure_optimizers(self) -> tuple[list, list]:
        """Return SGD with a cosine schedule."""
        optimizer = torch.optim.SGD(self.parameters(), lr=self.lr, momentum=0.9)
        return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.max_epochs)]

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Return the loss of a batch."""
        loss = nn.functional.cross_entropy(self.net(batch[0]), batch[1])
        self.log("train_loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def validation_step(self, batch: list[Tensor]) -> None:
        """Log the loss and the accuracy."""
        logits = self.net(batch[0])
        self.log("val_loss", nn.functional.cross_entropy(logits, batch[1]), sync_dist=True)
        self.log("val_acc", (logits.argmax(-1) == batch[1]).float().mean(), sync_dist=True)


parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.05)
parser.add_argument("--dropout", type=float, default=0.2)
parser.add_argument("--epochs", type=int, default=9)
parser.add_argument("--seed", type=int, default=0)
args = parser.parse_args()

digits = load_digits()
images, labels = torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target)
lightning.seed_everything(args.seed)
trainer = lightning.Trainer(
    devices=1,
    max_epochs=args.epochs,
    logger=False,
    enable_checkpointing=False,
    callbacks=[JobCallback()],  # added
)
trainer.fit(
    Classifier(args.lr, args.dropout),
    DataLoader(TensorDataset(images[:1400], labels[:1400]), batch_size=50, shuffle=True),
    DataLoader(TensorDataset(images[1400:], labels[1400:]), batch_size=397),
)
