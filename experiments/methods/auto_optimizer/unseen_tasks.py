"""Tasks like those of `start_tasks.py`, held out from the first design of `auto`'s rule 3."""

from __future__ import annotations

from typing import Final

from start_tasks import TEST_ONLY, StartTask

UNSEEN: Final = {
    "lora": StartTask(
        title="LoRA",
        metric="accuracy",
        model={"name": "unseen_networks:minilm_with_lora"},
        data={"name": "unseen_splits:wordnet", **TEST_ONLY, "task": "classification", "batch_size": 12},
        steps=150,
        evaluations=2,
        evaluation_batch=20,
        lr=3e-3,
        head_lr=1e-2,
    ),
    "long_tuning": StartTask(
        title="Long fine-tuning",
        metric="accuracy",
        model={"name": "unseen_networks:resnet_with_classifier"},
        data={"name": "unseen_splits:cifar", **TEST_ONLY, "batch_size": 8},
        steps=1000,
        evaluations=2,
        evaluation_batch=50,
        lr=3e-3,
        head_lr=1e-2,
    ),
    "wide": StartTask(
        title="GPT of width 768",
        metric="loss",
        model={"name": "networks:Gpt", "width": 768, "layers": 1},
        data={"name": "unseen_splits:short_shakespeare", **TEST_ONLY, "batch_size": 8},
        steps=240,
        evaluations=3,
        evaluation_batch=32,
        lr=1e-3,
        decays=(0.01, 0.1),
    ),
    "words": StartTask(
        title="Word model",
        metric="loss",
        model={"name": "unseen_networks:WordLstm"},
        data={"name": "unseen_splits:shakespeare_words", **TEST_ONLY, "batch_size": 16},
        steps=1200,
        evaluations=4,
        evaluation_batch=32,
        lr=1e-2,
        decays=(0.01, 0.1),
    ),
}
STILL_UNSEEN: Final = ("long_tuning", "words")
"""The other two have led to the rates for adapters and for wide transformers."""
