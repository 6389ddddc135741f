"""Who says this line of Shakespeare? Texts of any length, tokenized, for the most frequent speakers."""

from collections import Counter
from functools import partial
from pathlib import Path

from datasets import Dataset
from transformers import AutoTokenizer


def load(path: str, tokenizer: str, speakers: int = 4) -> Dataset:
    """Return the speeches of a text in which each paragraph begins with its speaker's name."""
    speeches = [each.partition(":\n")[::2] for each in Path(path).read_text().split("\n\n")]
    frequent = dict(Counter(name for name, text in speeches if text).most_common(speakers))
    rows = [{"text": text, "labels": name} for name, text in speeches if text and name in frequent]
    tokenize = partial(AutoTokenizer.from_pretrained(tokenizer), truncation=True, return_token_type_ids=False)
    data = Dataset.from_list(rows).class_encode_column("labels")
    return data.map(lambda row: tokenize(row["text"], max_length=48), remove_columns="text")
