"""Tasks with different kinds of starting weights: trained, frozen, new, or in 16 bits."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tasks import DATA_FOLDER, Workload

TEST_ONLY: Final = {**DATA_FOLDER, "validation": 0}
REGRESSION: Final = {"task": "regression", "standardize_targets": False}


@dataclass(frozen=True, kw_only=True)
class StartTask(Workload):
    """A workload, and where the tuning of AdamW starts."""

    lr: float
    head_lr: float | None = None
    """The rate of the module `head`, if it is tuned separately."""
    decays: tuple[float, ...] = (0.01,)
    """The grid of weight decays. Tuning starts at the first."""


DEVELOPMENT: Final = {
    "large_head": StartTask(
        title="MiniLM, large head",
        metric="accuracy",
        model={"name": "start_networks:minilm_with_mlp", **DATA_FOLDER, "layers": 2, "head_ratio": 1.1},
        data={"name": "start_splits:trec_fine", **TEST_ONLY, "task": "classification", "batch_size": 16},
        steps=150,
        evaluations=2,
        evaluation_batch=20,
        lr=3e-4,
        head_lr=1e-3,
    ),
    "probe": StartTask(
        title="Linear probe",
        metric="accuracy",
        model={"name": "start_networks:linear_probe", **DATA_FOLDER},
        data={"name": "start_splits:trec_fine", **TEST_ONLY, "task": "classification", "batch_size": 16},
        steps=150,
        evaluations=2,
        evaluation_batch=20,
        lr=3e-2,
    ),
    "continued": StartTask(
        title="Continued GPT",
        metric="loss",
        model={"name": "start_networks:briefly_trained_gpt", **DATA_FOLDER},
        data={"name": "splits:shakespeare", **TEST_ONLY, "batch_size": 8},
        steps=800,
        evaluations=4,
        evaluation_batch=32,
        lr=1e-2,
    ),
    "embeddings": StartTask(
        title="Two embeddings",
        metric="MSE",
        model={"name": "start_networks:Factorization"},
        data={"name": "start_splits:ratings", "validation": 0, **REGRESSION, "batch_size": 256},
        steps=3000,
        evaluations=10,
        lr=3e-2,
        decays=(0.01, 0.1),
    ),
    "bfloat16": StartTask(
        title="bfloat16 weights",
        metric="loss",
        model={"name": "start_networks:Bfloat16CharacterMlp"},
        data={"name": "start_splits:next_character", **TEST_ONLY, "task": "classification", "batch_size": 64},
        steps=5000,
        evaluations=10,
        lr=1e-2,
        decays=(0.01, 0.1),
    ),
    "decoder": StartTask(
        title="ResNet, new decoder",
        metric="loss",
        model={"name": "start_networks:resnet_with_decoder"},
        data={"name": "start_splits:cifar_pairs", **TEST_ONLY, "task": "segmentation", "batch_size": 6},
        steps=200,
        evaluations=2,
        evaluation_batch=20,
        lr=3e-3,
        head_lr=1e-2,
    ),
}
HEAD_SIZES: Final = {
    f"head_{ratio:g}": Workload(
        title=f"{ratio:g}",
        metric="accuracy",
        model=DEVELOPMENT["large_head"].model | {"layers": 1, "head_ratio": ratio},
        data=DEVELOPMENT["large_head"].data,
        steps=150,
        evaluations=1,
        evaluation_batch=20,
    )
    for ratio in (0.1, 0.3, 1.0, 3.0, 10.0)
}
"""One layer of MiniLM under heads with so many times its weights."""
