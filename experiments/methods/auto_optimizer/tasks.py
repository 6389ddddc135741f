"""The tasks: what all sides share, each task's recipe, and the settings that are tried."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from structlearn.hpc.config.yaml_io import load_yaml

SEEDS: Final = (0, 1, 2)
TRIALS: Final = load_yaml(Path(__file__).with_name("trials.yaml"))
DATA_FOLDER: Final = {"folder": None}
"""In a section, asks for the folder with the data sets."""
ADAMW: Final = {"name": "adam", "decoupled": True, "decay": "weights", "clip_norm": 1.0}
LINEAR_DECAY: Final = {"name": "linear", "warmup_fraction": 0.05}
CONSTANT: Final = {"name": "constant"}


class Setting(NamedTuple):
    """The two values that are tuned."""

    lr: float
    weight_decay: float


@dataclass(frozen=True, kw_only=True)
class Workload:
    """What all sides share: a model, its data and its length. Dicts are sections of a configuration."""

    title: str
    metric: Literal["accuracy", "loss", "MSE", "RMSE", "PSNR"]
    model: dict[str, Any]
    data: dict[str, Any]
    objective: str | None = None
    """The name of a custom `task`."""
    steps: int
    evaluations: int = 20
    evaluation_batch: int = 1000
    stops_early: bool = False
    """Whether the model that has validated best so far counts, in place of the current one."""


@dataclass(frozen=True, kw_only=True)
class Task(Workload):
    """A workload with its recipe."""

    optimizer: dict[str, Any] = field(default_factory=ADAMW.copy)
    schedule: dict[str, Any] = field(default_factory=LINEAR_DECAY.copy)
    callbacks: tuple[str, ...] = ()
    head_factor: float | None = None
    """For a pretrained model, the rate of its new head relative to that of the rest."""
    published: Setting | None = None
    published_score: str = ""
    matrices: tuple[str, ...] = ("hidden",)
    """Patterns for the modules whose weights Muon takes."""
    matrix_ndim: int = 2


DEVELOPMENT: Final = {
    "cora": Task(
        title="Cora GCN",
        metric="accuracy",
        model={"name": "networks:Gcn", **DATA_FOLDER},
        data={"name": "splits:cora", **DATA_FOLDER, "batch_size": 140},
        steps=200,
        stops_early=True,
        optimizer={"name": "adam", "groups": [{"match": "head", "weight_decay": 0.0}]},
        schedule=CONSTANT,
        published=Setting(0.01, 5e-4),
        published_score="81.5",
    ),
    "sine": Task(
        title="Sine network",
        metric="PSNR",
        model={"name": "networks:Siren"},
        data={
            "name": "splits:photograph",
            "batch_size": 48 * 48,
            "validation": 0,
            "overlap": "allow",
            "standardize_targets": False,
        },
        steps=1000,
    ),
    "etth1": Task(
        title="ETTh1 DLinear",
        metric="MSE",
        model={"name": "networks:DLinear"},
        data={"name": "splits:etth1", **DATA_FOLDER, "batch_size": 32, "standardize_targets": False},
        steps=8 * 256,
        evaluations=16,
        evaluation_batch=128,
        optimizer={"name": "adam", "decoupled": True},
        schedule={"name": "step", "factor": 0.5, "milestones": [256 * epoch for epoch in range(2, 8)]},
        published=Setting(5e-3, 0.0),
        published_score="0.375",
        matrices=("trend", "remainder"),
    ),
    "gaussian": Task(
        title="Gaussian likelihood",
        metric="loss",
        model={"name": "networks:mlp", "units": 64, "layers": 2, "drop": 0, "head": 2},
        data={"name": "splits:noisy_function", "batch_size": 16, "task": "regression", "standardize_targets": False},
        objective="networks:GaussianLikelihood",
        steps=20_000,
    ),
    "california": Task(
        title="California MLP",
        metric="RMSE",
        model={"name": "networks:mlp", "units": 208, "layers": 2, "drop": 0.172, "head": 1},
        data={"name": "splits:california", **DATA_FOLDER, "batch_size": 256},
        steps=8000,
        evaluations=40,
        stops_early=True,
        schedule=CONSTANT,
        published=Setting(5.64e-4, 0.0288),
        published_score="0.495 ± 0.006",
    ),
    "cnn": Task(
        title="Residual CNN",
        metric="accuracy",
        model={"name": "networks:residual_cnn"},
        data={"name": "splits:cifar", **DATA_FOLDER, "sizes": [3000, 1500, 2500], "batch_size": 50},
        steps=30 * 60,
        evaluations=10,
        evaluation_batch=100,
        optimizer={"name": "sgd", "momentum": 0.9, "nesterov": True, "decay": "weights", "clip_norm": 5.0},
        matrix_ndim=4,
    ),
    "minilm": Task(
        title="Fine-tuning MiniLM",
        metric="accuracy",
        model={"name": "networks:MiniLM"},
        data={"name": "splits:trec_tokens", **DATA_FOLDER, "batch_size": 16},
        steps=72,
        evaluations=4,
        evaluation_batch=20,
        head_factor=30,
        matrices=("bert.encoder",),
    ),
    "gpt": Task(
        title="nanoGPT Shakespeare",
        metric="loss",
        model={"name": "networks:Gpt"},
        data={"name": "splits:shakespeare", **DATA_FOLDER, "batch_size": 12, "validation": 0},
        steps=2000,
        evaluations=10,
        evaluation_batch=24,
        optimizer=ADAMW | {"betas": [0.9, 0.99]},
        schedule={"name": "cosine", "warmup_fraction": 0.05, "floor": 0.1},
        published=Setting(1e-3, 0.1),
        published_score="1.88",
    ),
    "vae": Task(
        title="VAE, batch 1,024",
        metric="loss",
        model={"name": "networks:Vae"},
        data={"name": "splits:fashion", **DATA_FOLDER, "batch_size": 1024, "task": "classification"},
        objective="networks:MeanOutput",
        steps=600,
        optimizer=ADAMW | {"betas": [0.9, 0.99]},
        matrices=("encoder", "decoder.stem", "decoder.hidden"),
    ),
    "resnet18": Task(
        title="ResNet-18, CIFAR-10",
        metric="accuracy",
        model={"name": "networks:pretrained_resnet"},
        data={"name": "splits:cifar", **DATA_FOLDER, "sizes": [4000, 500, 1500], "batch_size": 32},
        steps=90,
        evaluations=3,
        evaluation_batch=250,
        head_factor=3,
        matrices=("*",),
        matrix_ndim=4,
    ),
    "trec": Task(
        title="TREC CNN",
        metric="accuracy",
        model={"name": "networks:SentenceCnn", "words": 8765},
        data={"name": "splits:trec_words", **DATA_FOLDER, "batch_size": 50},
        steps=10 * 98,
        evaluations=10,
        evaluation_batch=100,
        stops_early=True,
        optimizer={"name": "torch.optim:Adadelta", "rho": 0.95, "eps": 1e-6},
        schedule=CONSTANT,
        callbacks=("sides:LimitHeadNorms",),
        published=Setting(1.0, 0.0),
        published_score="88.2",
        matrix_ndim=3,
    ),
}
UNSEEN: Final = {
    "adult": Task(
        title="Adult MLP",
        metric="accuracy",
        model={"name": "networks:mlp", "units": 400, "layers": 4, "drop": 0.231, "head": 2},
        data={"name": "splits:adult", **DATA_FOLDER, "batch_size": 256},
        steps=2000,
        evaluations=10,
        stops_early=True,
        schedule=CONSTANT,
        published=Setting(1.06e-4, 0.0795),
        published_score="85.40 ± 0.18",
    ),
    "lstm": Task(
        title="Character LSTM",
        metric="loss",
        model={"name": "networks:CharacterLstm"},
        data={"name": "splits:shakespeare", **DATA_FOLDER, "batch_size": 8, "validation": 0},
        steps=800,
        evaluations=10,
        evaluation_batch=128,
    ),
    "lenet": Task(
        title="LeNet",
        metric="accuracy",
        model={"name": "networks:lenet"},
        data={"name": "splits:fashion", **DATA_FOLDER, "batch_size": 32},
        steps=1500,
        evaluations=10,
        evaluation_batch=250,
    ),
    "imagenette": Task(
        title="ResNet-18, Imagenette",
        metric="accuracy",
        model={"name": "networks:pretrained_resnet"},
        data={"name": "splits:imagenette", **DATA_FOLDER, "batch_size": 16},
        steps=40,
        evaluations=2,
        evaluation_batch=100,
        head_factor=10,
        matrices=("*",),
        matrix_ndim=4,
    ),
}
STILL_UNSEEN: Final = ("adult", "lenet")
"""The other held-out tasks helped to develop `auto`."""
TASKS: Final = DEVELOPMENT | UNSEEN
