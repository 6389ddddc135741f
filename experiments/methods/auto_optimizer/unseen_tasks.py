"""Tasks like those of `start_tasks.py`, held out from the first design of how `auto` judges layers."""

from typing import Final

from start_tasks import TEST_ONLY
from tasks import Workload

UNSEEN: Final = {
    "lora": Workload(
        title="LoRA",
        metric="accuracy",
        model={"name": "unseen_networks:minilm_with_lora"},
        data={"name": "unseen_splits:wordnet", **TEST_ONLY, "task": "classification", "batch_size": 12},
        steps=150,
        evaluations=2,
        evaluation_batch=20,
    ),
    "long_tuning": Workload(
        title="Long fine-tuning",
        metric="accuracy",
        model={"name": "unseen_networks:resnet_with_classifier"},
        data={"name": "unseen_splits:cifar", **TEST_ONLY, "batch_size": 8},
        steps=1000,
        evaluations=2,
        evaluation_batch=50,
    ),
    "wide": Workload(
        title="GPT of width 768",
        metric="loss",
        model={"name": "networks:Gpt", "width": 768, "layers": 1},
        data={"name": "unseen_splits:short_shakespeare", **TEST_ONLY, "batch_size": 8},
        steps=240,
        evaluations=3,
        evaluation_batch=32,
    ),
    "words": Workload(
        title="Word model",
        metric="loss",
        model={"name": "unseen_networks:WordLstm"},
        data={"name": "unseen_splits:shakespeare_words", **TEST_ONLY, "batch_size": 16},
        steps=1200,
        evaluations=4,
        evaluation_batch=32,
    ),
}
STILL_UNSEEN: Final = ("long_tuning", "words")
"""The other two have led to the rates for adapters and for wide transformers."""
