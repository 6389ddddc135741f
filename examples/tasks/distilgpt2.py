"""A text as blocks of tokens for a causal language model."""

from pathlib import Path

from torch import Tensor
from transformers import AutoTokenizer


def load(path: str, tokenizer: str, length: int = 64) -> dict[str, list[dict[str, Tensor]]]:
    """Return the first 90 % of a text for training, and 5 % each for validation and test."""
    tokens = AutoTokenizer.from_pretrained(tokenizer)(Path(path).read_text(), return_tensors="pt", verbose=False)
    blocks = [{"input_ids": each, "labels": each} for each in tokens["input_ids"][0].unfold(0, length, length)]
    held_out = len(blocks) // 20
    return {"train": blocks[: -2 * held_out], "valid": blocks[-2 * held_out : -held_out], "test": blocks[-held_out:]}
