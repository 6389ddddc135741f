"""The runs that screen each method's defaults at the far ends, and what each is compared with."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from cases import Case, Values, case
from far_tasks import write_images

IMAGES: Final = Path(__file__).parents[3] / "build" / "far-images"
MLP: Final = {"model": {"name": "mlp", "widths": [128], "norm": "batch"}, "epochs": 6}
STRONG: Final = {"crop": 0.35, "trivial": True, "erase": 0.25, "mixup": 0.2, "cutmix": 1.0}
TASKS: Final[dict[str, Values]] = {
    "ten": MLP | {"data": {"name": "far_tasks:clusters", "classes": 10, "spread": 0.45, "batch_size": 128}},
    "classes": MLP | {"data": {"name": "far_tasks:clusters", "classes": 1000, "spread": 1.0, "batch_size": 128}},
    "regression": MLP | {"data": {"name": "far_tasks:regression", "batch_size": 128}},
    "vocabulary": {
        "data": {"name": "far_tasks:tokens", "task": "sequence", "batch_size": 8},
        "model": {"name": "gpt", "embedding": 32, "layers": 1},
        "steps": 300,
        "evaluation": {"every_steps": 60},
    },
    "depth": {
        "data": {"name": "fashion-mnist", "train_size": 10_000, "batch_size": 32},
        "model": {"name": "resnet50", "width": 0.0625, "stem": "imagenet"},
        "compute": {"channels_last": True},
        "steps": 400,
        "evaluation": {"every_steps": 80, "samples": 1000},
    },
    "augmentation": {
        "data": {"name": "images", "root": str(IMAGES), "size": 12, "batch_size": 64, "augment": STRONG, "threads": 1},
        "model": {"name": "cnn", "channels": [16, 32], "kernels": [3, 3], "pool": 2, "hidden": [64], "norm": "batch"},
        "epochs": 6,
    },
}


class Row(NamedTuple):
    """A method with its defaults, and the names of the rows with its optimizer `alone` and its `published` form."""

    values: Values
    alone: str = ""
    published: str = ""


def _named(key: str, name: str, **options: object) -> Values:
    section = {"name": name, **options}
    return {key: [section] if key in {"regularizers", "penalties"} else section}


RECIPE: Final = {
    "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9, "weight_decay": 1e-4, "decay": "weights"},
    "schedule": {"name": "cosine", "warmup_fraction": 0.05, "interval": "step"},
}
"""The ImageNet example's SGD."""
HALF: Final = {"target": {"flops": 0.5}}
UNCAPPED: Final = {"clip_units": None, "rescue": False}
PUBLISHED_SCALING: Final = _named("optimizer", "sgd", lr=1.0, momentum=0.0)
REGULARIZERS: Final = (
    *("shade", "reve", "variational", "dropout", "dropconnect", "targeted_dropout", "label_smoothing"),
    *("input_noise", "weight_noise", "label_noise", "norm_noise"),
)
PENALTIES: Final = ("l2", "l1", "group_lasso", "reversed_group_lasso", "sparse_group_lasso", "bn_lasso")
ROWS: Final[dict[str, Row]] = {
    "auto": Row({}),
    "recipe": Row(RECIPE),
    **{name: Row(_named("optimizer", name)) for name in ("sgd", "adam", "schedule_free", "prodigy")},
    "alrao, published": Row(_named("optimizer", "alrao", **UNCAPPED)),
    "alrao": Row(_named("optimizer", "alrao"), "sgd", "alrao, published"),
    "alrao-adam, published": Row(_named("optimizer", "alrao-adam", lr_min=1e-6, lr_max=1.0, **UNCAPPED)),
    "alrao-adam": Row(_named("optimizer", "alrao-adam"), "adam", "alrao-adam, published"),
    "scala, published": Row(PUBLISHED_SCALING | _named("pruning", "scala", init_std=1.0)),
    "scala": Row(_named("pruning", "scala"), "auto", "scala, published"),
    "scalp, published": Row(PUBLISHED_SCALING | _named("pruning", "scalp", init_std=1.0)),
    "scalp": Row(_named("pruning", "scalp"), "auto", "scalp, published"),
    "scalp, half": Row(_named("pruning", "scalp", **HALF), "auto", "scalp, published"),
    "scalp, recipe": Row(RECIPE | _named("pruning", "scalp"), "recipe"),
    "scalp, half, recipe": Row(RECIPE | _named("pruning", "scalp", **HALF), "recipe"),
    "scalp, adam": Row(_named("optimizer", "adam") | _named("pruning", "scalp"), "adam"),
    "scalp, sgd": Row(_named("optimizer", "sgd") | _named("pruning", "scalp"), "sgd", "scalp, published"),
    "budget": Row(_named("pruning", "budget", flops=0.5), "auto"),
    "budget, recipe": Row(RECIPE | _named("pruning", "budget", flops=0.5), "recipe"),
    "norm": Row(_named("pruning", "norm", strength=0.001), "sgd"),
    "norm, half": Row(_named("pruning", "norm", **HALF), "auto"),
    "bn_lasso": Row(_named("pruning", "bn_lasso", strength=0.001), "sgd"),
    "shrinknets": Row(_named("pruning", "shrinknets"), "auto"),
    "shrinknets, half": Row(_named("pruning", "shrinknets", **HALF), "auto"),
    **{
        name: Row(_named("sparsity", name, share=0.5, scope="global"), "auto")
        for name in ("magnitude", "snip", "obd", "random")
    },
    **{name: Row(_named("regularizers", name), "auto") for name in REGULARIZERS},
    "shade, auto": Row(_named("regularizers", "shade", strength="auto"), "auto"),
    **{f"penalty {name}": Row(_named("penalties", name), "auto") for name in PENALTIES},
    "ema": Row(_named("optimizer", "sgd") | {"ema": {}}, "sgd"),
    "swa": Row(_named("optimizer", "sgd") | {"swa": {}}, "sgd"),
    "sync": Row({"exchange": {"name": "sync"}, "ranks": 2}),
    **{name: Row({"exchange": {"name": name}, "ranks": 2}, "sync") for name in ("local_sgd", "gossip", "async_mean")},
}


def far_end(task: str, seeds: int = 1) -> Iterator[Case]:
    """Yield the runs of one task."""
    if task == "augmentation":
        write_images(IMAGES)
    for seed in range(seeds):
        for name, row in ROWS.items():
            yield case(f"far-{task}", name, seed, TASKS[task], row.values)
