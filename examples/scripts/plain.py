"""A plain PyTorch script on scikit-learn's digits. The marked lines make it a run of a sweep.

python examples/scripts/plain.py --lr 0.05
structlearn submit examples/scripts/plain.yaml --cluster local
"""

import argparse

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import structlearn  # added

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.05)
parser.add_argument("--dropout", type=float, default=0.2)
parser.add_argument("--epochs", type=int, default=9)
parser.add_argument("--seed", type=int, default=0)
args = parser.parse_args()

digits = load_digits()
images, labels = torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target)
torch.manual_seed(args.seed)
loader = DataLoader(TensorDataset(images[:1400], labels[:1400]), batch_size=50, shuffle=True)
model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Dropout(args.dropout), nn.Linear(128, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs)

job = structlearn.job()  # added
for epoch in job.epochs(args.epochs, model=model, optimizer=optimizer, scheduler=scheduler):  # added
    model.train()
    train_loss = torch.zeros(())
    for inputs, targets in loader:
        loss = nn.functional.cross_entropy(model(inputs), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        train_loss += loss.detach() / len(loader)
    scheduler.step()

    model.eval()
    with torch.no_grad():
        logits = model(images[1400:])
    valid_loss = nn.functional.cross_entropy(logits, labels[1400:])
    valid_accuracy = (logits.argmax(-1) == labels[1400:]).float().mean()
    print(f"epoch {epoch + 1}: validation loss {valid_loss:.4f}, accuracy {valid_accuracy:.3f}")
    job.log(train_loss=train_loss, valid_loss=valid_loss, valid_accuracy=valid_accuracy)  # added
