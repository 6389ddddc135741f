"""The second task of this experiment: predict the next byte, where each rank has another text."""

from pathlib import Path

import numpy as np
import torch


def windows(folder: str, length: int, count: int) -> dict[str, tuple[torch.Tensor, torch.Tensor]]:
    """Cut `count` windows from each text of a folder. The last fifth of each is held out, half of it for testing."""
    texts = []
    for path in sorted(Path(folder).glob("*.txt")):
        data = np.frombuffer(path.read_bytes(), np.uint8)[: count * (length + 1)]
        texts.append(torch.tensor(data, dtype=torch.long).clamp(max=127).view(count, length + 1))
    parts = torch.stack(texts).tensor_split([count * 8 // 10, count * 9 // 10], dim=1)
    splits = dict(zip(("train", "valid", "test"), (part.flatten(0, 1) for part in parts), strict=True))
    return {name: (rows[:, :-1], rows[:, 1:]) for name, rows in splits.items()}


def by_text(indices: np.ndarray, labels: np.ndarray | None, ranks: int) -> np.ndarray:  # noqa: ARG001 - a run passes it
    """Give each rank an equal, consecutive part of the training windows, and so one text."""
    return indices * ranks // (indices.max() + 1)
