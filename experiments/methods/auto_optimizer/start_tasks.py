"""Tasks with different kinds of starting weights: trained, frozen, new, or in 16 bits."""

from typing import Final

from tasks import DATA_FOLDER, Workload

TEST_ONLY: Final = {**DATA_FOLDER, "validation": 0}
REGRESSION: Final = {"task": "regression", "standardize_targets": False}

DEVELOPMENT: Final = {
    "large_head": Workload(
        title="MiniLM, large head",
        metric="accuracy",
        model={"name": "start_networks:minilm_with_mlp", **DATA_FOLDER, "layers": 2, "head_ratio": 1.1},
        data={"name": "start_splits:trec_fine", **TEST_ONLY, "task": "classification", "batch_size": 16},
        steps=150,
        evaluations=2,
        evaluation_batch=20,
    ),
    "probe": Workload(
        title="Linear probe",
        metric="accuracy",
        model={"name": "start_networks:linear_probe", **DATA_FOLDER},
        data={"name": "start_splits:trec_fine", **TEST_ONLY, "task": "classification", "batch_size": 16},
        steps=150,
        evaluations=2,
        evaluation_batch=20,
    ),
    "continued": Workload(
        title="Continued GPT",
        metric="loss",
        model={"name": "start_networks:briefly_trained_gpt", **DATA_FOLDER},
        data={"name": "splits:shakespeare", **TEST_ONLY, "batch_size": 8},
        steps=800,
        evaluations=4,
        evaluation_batch=32,
    ),
    "embeddings": Workload(
        title="Two embeddings",
        metric="MSE",
        model={"name": "start_networks:Factorization"},
        data={"name": "start_splits:ratings", "validation": 0, **REGRESSION, "batch_size": 256},
        steps=3000,
        evaluations=10,
    ),
    "bfloat16": Workload(
        title="bfloat16 weights",
        metric="loss",
        model={"name": "start_networks:Bfloat16CharacterMlp"},
        data={"name": "start_splits:next_character", **TEST_ONLY, "task": "classification", "batch_size": 64},
        steps=5000,
        evaluations=10,
    ),
    "decoder": Workload(
        title="ResNet, new decoder",
        metric="loss",
        model={"name": "start_networks:resnet_with_decoder"},
        data={"name": "start_splits:cifar_pairs", **TEST_ONLY, "task": "segmentation", "batch_size": 6},
        steps=200,
        evaluations=2,
        evaluation_batch=20,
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
