"""structlearn in a plain PyTorch loop: accumulated gradients, clipping, mixed precision, a compiled network.

    python examples/loop_by_hand.py [--compile]

The loss comes from `run.loss`, and `run.end_epoch` removes units; all else is as without structlearn. The penalty acts
once a step, whatever was accumulated or scaled before.
"""

import sys

import torch
from digits import load, network, tell
from torch.utils.data import DataLoader

import structlearn
from structlearn import methods as m

ACCUMULATE = 2

torch.manual_seed(0)
device = "cuda" if torch.cuda.is_available() else "cpu"
training, test = load()
run = structlearn.prepare(
    network().to(device),
    m.auto(),
    m.norm(strength=5e-4, threshold=0.05, every_epochs=3),
    m.shade(strength=1e-4),
    m.clip(norm=1.0),
    example=training.tensors[0][:2],
)
optimizer = run.optimizer()
scaler = torch.amp.GradScaler(device)
model = run.wrap(torch.compile) if "--compile" in sys.argv else run.model  # compiled again after each cut

for epoch in range(1, 11):
    model.train()
    for number, (images, labels) in enumerate(DataLoader(training, batch_size=28, shuffle=True), 1):
        with torch.autocast(device):
            loss = run.loss(model(images.to(device)), labels.to(device))
        scaler.scale(loss / ACCUMULATE).backward()
        if number % ACCUMULATE == 0:
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    run.end_epoch(tell(f"epoch {epoch}", run.model, test))

tell("plain network", run.export_model(), test)
