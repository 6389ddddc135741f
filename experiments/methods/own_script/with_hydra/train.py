"""examples/scripts/plain.py for Hydra, with checkpoints written by hand. `run.py` also runs it without those lines.

python train.py --multirun
"""

from pathlib import Path  # added to resume

import hydra  # added
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


@hydra.main(config_path=".", config_name="config", version_base="1.3")  # added
def main(args) -> None:  # added  # noqa: ANN001
    digits = load_digits()
    images, labels = torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target)
    torch.manual_seed(args.seed)
    loader = DataLoader(TensorDataset(images[:1400], labels[:1400]), batch_size=50, shuffle=True)
    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Dropout(args.dropout), nn.Linear(128, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs)

    path = Path(hydra.core.hydra_config.HydraConfig.get().runtime.output_dir, "last.pt")  # added to resume
    if path.exists():  # added to resume
        *states, rng = torch.load(path)  # added to resume
        for each, state in zip((model, optimizer, scheduler), states, strict=True):  # added to resume
            each.load_state_dict(state)  # added to resume
        torch.set_rng_state(rng)  # added to resume
    for epoch in range(scheduler.last_epoch, args.epochs):  # changed to resume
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
        states = [each.state_dict() for each in (model, optimizer, scheduler)]  # added to resume
        torch.save([*states, torch.get_rng_state()], path.with_suffix(".tmp"))  # added to resume
        path.with_suffix(".tmp").replace(path)  # added to resume


if __name__ == "__main__":  # added
    main()  # added
