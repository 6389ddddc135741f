"""A program written against 0.1.2 that loads the folder to which a pruned transformer was exported."""

import sys

import structlearn

sys.path.insert(0, ".")
import tokens

model = structlearn.load_pruned("bert-half").eval()
assert sum(model(input_ids=row["input_ids"][None]).logits.argmax() == row["labels"] for row in tokens.load()) > 180
