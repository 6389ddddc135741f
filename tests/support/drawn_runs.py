"""Tiny trainings drawn from a seed.

`draw_run` draws the common options, for the pairs of `drawn_pairs.py`. `draw_case` varies such a run along all other
axes, for `drawn_outcomes.py`. The runs read the files of `drawn_inputs.py` from the working directory.
"""

import copy
import random
from typing import NamedTuple

BATCH = 12
INPUTS = "tests.support.drawn_inputs"

MLP = {"name": "mlp", "widths": [12, 8], "norm": "none"}
LLAMA = {"name": "llama", "embedding": 8, "layers": 1, "heads": 2}
TEXT = {"name": "text", "root": "text.txt", "length": 4}
TOKENS = {"name": "tokens", "root": "train.bin", "dtype": "uint16", "length": 4, "vocab_size": 16}
IMAGES = {"name": "images", "root": "images", "size": 8}
IN_MEMORY = [
    ({"name": "digits", "train_size": 60}, MLP),
    ({"name": "digits", "train_size": 60, "augment": {"pad": 1, "flip": True}}, MLP),
    ({"name": "digits", "train_size": 60, "contrast_norm": True, "zca": True}, MLP),
    ({"name": "tabular", "root": "table.csv", "task": "regression"}, MLP),
    ({"name": f"{INPUTS}:partly_labelled", "task": "multilabel"}, MLP),
    (TEXT, {"name": "lstm", "embedding": 4, "hidden": 6, "dropout": 0.0}),
    (TEXT, LLAMA | {"name": "gpt"}),
    (TOKENS, LLAMA),
]
READ_BY_THREADS = [
    ({"name": f"{INPUTS}:Noisy"}, MLP),
    ({"name": f"{INPUTS}:Stream"}, MLP),
    (IMAGES | {"augment": {"erase": 0.5, "jitter": 0.2}}, MLP),
    (IMAGES | {"augment": {"mixup": 0.5, "cutmix": 1.0}}, MLP),
]
OPTIMIZERS = [
    *[{"name": "auto"}] * 4,
    *[{"name": "sgd", "lr": 0.1, "clip_norm": 1.0}] * 2,
    *[{"name": "adamw", "lr": 0.03, "eps": 1e-4}] * 2,  # a smaller eps turns a gradient's rounding error into a step
    {"name": "rmsprop", "lr": 0.01, "eps": 1e-4},
    {"name": "schedule_free", "lr": 0.03, "eps": 1e-4},
    {"name": "prodigy", "d0": 0.01, "eps": 1e-4},
    {"name": "alrao", "lr_max": 1.0, "heads": 3},
    {"name": "alrao-adam", "heads": 3, "eps": 1e-4, "per": "sample"},
]
RANDOM_REGULARIZERS = [
    "dropout", "dropconnect", "targeted_dropout", "input_noise", "label_noise", "weight_noise", "variational", "reve",
]  # fmt: skip
PRUNERS = [
    {"pruning": {"name": "budget", "parameters": 0.7}},
    {"pruning": {"name": "budget", "flops": 0.7, "distill": True}},
    {"pruning": {"name": "norm", "target": {"parameters": 0.7}}},
    {"pruning": {"name": "scalp", "batch_norm": False, "target": {"parameters": 0.7}}},
    {"pruning": {"name": "scala", "batch_norm": False}},
    {"pruning": {"name": "shrinknets", "strength": 0.1}},
    {"pruning": {"name": "norm", "strength": 0.001, "threshold": 0.55, "absorb": True}},
    *({"sparsity": {"name": name, "share": 0.5}} for name in ("snip", "magnitude")),
    {"sparsity": {"name": "ticket", "share": 0.5, "rounds": 1}},
]


def draw_run(draw, kinds, *, splits_batch):
    """Return a run's keys without a length. With `splits_batch`, it has nothing that sees the single batches."""
    data, model = draw.choice(kinds)
    keys = {
        "seed": draw.randrange(100),
        "data": data | {"batch_size": BATCH},
        "model": model,
        "optimizer": draw.choice(OPTIMIZERS),
        "answer": draw.choice(["best", "last"]),
        "monitor": draw.choice([None, "valid_loss"]),
        "evaluation": {"samples": 24},
        "record": {"every_steps": draw.choice([1, 2])},
        "compute": {"device": "cpu", "threads": 1},
    }
    regularizers = ["label_smoothing"] + ["shade", *RANDOM_REGULARIZERS] * (not splits_batch)
    chances = [
        (0.4, {"regularizers": [{"name": draw.choice(regularizers)}]}),
        (0.2, {"penalties": [{"name": draw.choice(["l1", "l2", "group_lasso"]), "strength": 0.001}]}),
        (0.35, draw.choice(PRUNERS)),
        (0.3, {"ema": {"decay": 0.8}} if draw.random() < 0.6 else {"swa": {"start": 0.5}}),
        (0.15, {"early_stopping": {"patience": draw.randint(1, 2)}}),
        (0.4, {"schedule": {"name": draw.choice(["wsd", "wsd", "cosine"]), "warmup_steps": 2}}),
        (0.3 * (model is MLP and not splits_batch), {"model": MLP | {"norm": "batch"}}),
    ]
    for chance, more in chances:
        keys |= more if draw.random() < chance else {}
    return copy.deepcopy(keys)


def with_values(keys, values):
    """Return a copy of the keys with other values for some dotted keys. None removes a key."""
    keys = copy.deepcopy(keys)
    for dotted, value in values.items():
        name, _, key = dotted.rpartition(".")
        if value is None:
            (keys.get(name, {}) if name else keys).pop(key, None)
        else:
            (keys.setdefault(name, {}) if name else keys)[key] = copy.deepcopy(value)
    return keys


class Data(NamedTuple):
    """A kind of data, the models for it, and a metric and a loss of torch that suit its task."""

    section: dict
    models: list[dict]
    metric: str = "f1"
    loss: str = "CrossEntropyLoss"


BLOCKS = {"embedding": 16, "layers": 2, "heads": 2}
CNN = {"name": "cnn", "channels": [6, 12], "hidden": [16], "kernels": [3, 3]}
ROW_MODELS = [{"name": "mlp", "widths": [24, 16], "norm": norm} for norm in (None, None, "batch", "layer")]
IMAGE_MODELS = [
    *ROW_MODELS[1:3],
    CNN,
    CNN | {"norm": "batch"},
    {"name": "resnet18", "width": 0.0625},
    {"name": "vit", "patch": 4} | BLOCKS,
]
TOKEN_MODELS = [
    {"name": "lstm", "embedding": 8, "hidden": 16},
    {"name": "gpt"} | BLOCKS,
    {"name": "gpt", "tied": True} | BLOCKS,
    {"name": "llama"} | BLOCKS,
    {"name": "llama", "tied": True} | BLOCKS | {"heads": 4, "kv_heads": 2},
]
DIGITS = {"name": "digits", "train_size": 60}
HOUSES = {"name": "tabular", "root": "houses.csv"}
SENTENCES = {"name": f"{INPUTS}:sentences", "collate": "pad"}
DATA = {
    "digits": Data(DIGITS, IMAGE_MODELS),
    "whitened": Data(DIGITS | {"zca": True, "augment": {"pad": 1}}, IMAGE_MODELS),
    "photos": Data(IMAGES | {"augment": {"mixup": 0.2, "cutmix": 1.0}}, IMAGE_MODELS),
    "ages": Data({"name": f"{INPUTS}:ages"}, IMAGE_MODELS, "mae", "HuberLoss"),
    "sold": Data(HOUSES | {"target": "sold", "columns": {"ignore": ["price", "large"]}}, ROW_MODELS),
    "prices": Data(HOUSES | {"target": "price", "task": "regression"}, ROW_MODELS, "mae", "HuberLoss"),
    "labels": Data(
        HOUSES | {"target": ["sold", "large"], "task": "multilabel"}, ROW_MODELS, "auroc", "BCEWithLogitsLoss"
    ),
    "stream": Data({"name": f"{INPUTS}:Stream"}, ROW_MODELS),
    "text": Data(TEXT | {"length": 6}, TOKEN_MODELS, "perplexity"),
    "tokens": Data(TOKENS | {"length": 6}, TOKEN_MODELS, "perplexity"),
    "masks": Data({"name": f"{INPUTS}:masks", "task": "segmentation"}, [{"name": f"{INPUTS}:segmenter"}], "iou"),
    "sentences": Data(SENTENCES, [{"name": f"{INPUTS}:MaskedEncoder"}]),
    "bert": Data(SENTENCES, [{"name": f"{INPUTS}:bert"}]),
}
ADAMW = {"name": "adamw", "lr": 0.01}
ALL_OPTIMIZERS = [
    *[None] * 5,
    *OPTIMIZERS[2:-1],
    {"name": "alrao-adam", "heads": 3, "per": "example"},
    *({"name": name} for name in ("sgd", "adagrad", "alrao", "alrao-adam")),
    {"name": "alrao", "drop_heads_after": 2},
    {"name": "torch.optim:NAdam", "lr": 0.01},
    {"name": "torch.optim:Adafactor", "lr": 0.05},
    ADAMW | {"groups": [{"ndim": 2, "name": "torch.optim:Muon", "lr": 0.02}]},
]
OPTIMIZER_KEYS = [
    {"optimizer.clip_norm": 0.5},
    {"optimizer.weight_decay": 0.01, "optimizer.decay": "weights"},
    {"optimizer.weight_decay": "auto"},
    {"optimizer.layer_decay": 0.8},
]
MORE_SCHEDULES = [
    *({"name": name} for name in ("linear", "exponential")),
    {"name": "cosine", "warmup_epochs": 1},
    {"warmup_fraction": 0.1},
    {"name": "step", "milestones": [2], "interval": "epoch"},
    {"name": "plateau", "patience": 1},
    {"name": "torch.optim.lr_scheduler:OneCycleLR", "max_lr": 0.02},
]
MORE_PRUNERS = [
    *({"pruning": {"name": name}} for name in ("scala", "scalp")),
    *({"pruning": {"name": name, "strength": 0.001}} for name in ("norm", "bn_lasso")),
    {"pruning": {"name": "shrinknets"}},
    *({"pruning": {"name": name, "target": {"parameters": 0.6}}} for name in ("scalp", "bn_lasso", "shrinknets")),
    {"pruning": {"name": "budget", "sizes": [0.7, 0.4]}},
    {"pruning": {"name": "budget", "parameters": 0.6, "uniform": True}},
    {"pruning": {"name": "budget", "flops": 0.5}},
    *({"sparsity": {"name": name, "share": 0.5}} for name in ("obd", "random")),
    {"sparsity": {"name": "ticket", "share": 0.5, "rounds": 2, "rewind": 2}},
]
MORE_REGULARIZERS = [
    {"name": "norm_noise"},
    {"name": "variational"},
    {"name": "shade", "strength": "auto"},
    {"name": "dropout", "rate": "auto"},
]
MORE_PENALTIES = [
    *({"name": name} for name in ("sparse_group_lasso", "reversed_group_lasso", "bn_lasso")),
    {"name": "l1", "proximal": True},
    {"name": "l2", "strength": "auto"},
]
BATCHES = [
    {"data.batch_size": BATCH // 2, "accumulate": 2},
    {"data.batch_size": 1, "accumulate": 2, "data.train_size": 12},
]
EVALUATIONS = [{"evaluation.every_epochs": 2}, {"evaluation.samples": 10}, {"data.validation": 0}]
LAYERS = [
    *[{"model.dropout": 0.1}] * 3,
    {"model.activation": "maxmin"},
    {"model.activation": "tanh"},
    {"model.initialisation": "lsuv"},
]
RECORDS = [{"record.noise_every": 5}, {"record.smoothness_every": 6}]
ALL_EXCHANGES = [
    *({"exchange": {"name": name}} for name in ("sync", "local_sgd", "gossip", "gosgd", "async_mean", "auto", "none")),
    *({"exchange": {"name": name, "tau": 2}} for name in ("easgd", "downpour")),
    {"exchange": {"name": "sync", "compress": "powersgd"}},
    {"exchange": {"name": "persyn", "tau": 4, "momentum": "mix"}},
    {"exchange": {"name": "persyn", "tau": 3, "outer_lr": 0.7, "outer_momentum": 0.9}},
    {"compute.shard": 2},
]
SOURCES = {
    "plain": {"optimizer": ADAMW},
    "alrao": {"optimizer": {"name": "alrao"}},
    "budget": {"pruning": {"name": "budget", "parameters": 0.6}},
    "scala": {"pruning": {"name": "scala"}},
}
"""How an earlier run was trained, whose model a drawn run starts from or is taught by."""
FIRST_LAYERS = {"mlp": "features.1", "segmenter": "0", "MaskedEncoder": "embedding", "bert": "bert.embeddings"}
"""What a run freezes; `features.0` in all other models."""


class Source(NamedTuple):
    """An earlier run: its folder, its data, model and length, and its key of `SOURCES`."""

    folder: str
    keys: dict
    method: str

    @property
    def file(self):
        return f"{self.folder}.safetensors"


class Case(NamedTuple):
    """A drawn run's keys, the earlier runs that they name, and the format in which its model is exported."""

    keys: dict
    sources: list[Source]
    export_format: str

    @property
    def is_builtin(self):
        return ":" not in self.keys["data"]["name"] + self.keys["model"]["name"]


def draw_case(seed, ranks=1):
    """Return the case of a seed. It is plausible, but its options need not go together."""
    draw = random.Random(f"case {seed}")
    name = draw.choice(list(DATA))
    data = DATA[name]
    number = draw.randrange(len(data.models))
    model = data.models[number]
    keys = draw_run(draw, [(data.section, model)], splits_batch=False)
    keys = with_values(keys, {"data.batch_size": BATCH // ranks, "epochs": 3, "evaluation": None})
    for chance, options in further_axes(data, model):
        if draw.random() < chance:
            keys = with_values(keys, draw.choice(options))
    if "sparsity" in keys and "pruning" in keys:
        del keys[draw.choice(["sparsity", "pruning"])]

    plain = {"data": data.section | {"batch_size": BATCH}, "model": model, "epochs": 2}
    sources = {method: Source(f"sources/{name}-{number}-{method}", plain, method) for method in SOURCES}
    used = []
    if draw.random() < 0.08:
        teacher = sources[draw.choice(["plain", "alrao"])]
        keys["regularizers"] = [*keys.get("regularizers", []), {"name": "distill", "teacher": teacher.folder}]
        used.append(teacher)
    if draw.random() < 0.25:
        start = sources[draw.choice(["plain", *SOURCES])]
        keys = with_values(keys, draw_start(draw, start))
        used.append(start)

    formats = ["safetensors"] * 6 + ["pt2"] * 5 + ["onnx"] + ["transformers"] * 6 * (name == "bert")
    export_format = draw.choice(formats)
    if ranks > 1:
        keys = with_values(keys, draw.choice(ALL_EXCHANGES))
    return Case(keys, used, export_format)


def further_axes(data, model):
    """Return the axes that `draw_run` leaves out or has few values of: the chance of each, and its values."""
    takes_tokens = data.models is TOKEN_MODELS
    takes_images = data.models is IMAGE_MODELS or data.metric == "iou"
    losses = [{"loss": {"name": f"torch.nn:{data.loss}"}}]
    if data.metric == "f1" and data.section is not SENTENCES:
        losses.append({"task": {"name": f"{INPUTS}:Classification"}})
    lengths = [{"epochs": None, "steps": 14, "evaluation.every_steps": 4}]
    if takes_tokens:
        lengths.append({"epochs": None, "tokens": 1000, "evaluation.every_steps": 4})
    return [
        (1.0, [{"optimizer": optimizer} for optimizer in ALL_OPTIMIZERS]),
        (0.15, OPTIMIZER_KEYS),
        (0.3, [{"schedule": None}]),
        (0.12, [{"schedule": schedule} for schedule in MORE_SCHEDULES]),
        (0.5, [{"ema": None, "swa": None}]),
        (0.3, MORE_PRUNERS),
        (0.1, [{"regularizers": [regularizer]} for regularizer in MORE_REGULARIZERS]),
        (0.1, [{"penalties": [penalty]} for penalty in MORE_PENALTIES]),
        (0.15, BATCHES),
        (0.1, [{"compute.precision": precision} for precision in ("bfloat16", "float16")]),
        (0.1 * takes_images, [{"compute.channels_last": True}]),
        (0.01, [{"compute.compile": True}]),  # one compilation takes as long as 30 other draws
        (0.15, EVALUATIONS),
        (0.15, lengths),
        (0.1, [{"metrics": [data.metric], "monitor": f"valid_{data.metric}"}]),
        (0.25 * (":" not in model["name"]), LAYERS),
        (0.1, losses),
        (0.08, RECORDS),
    ]


def draw_start(draw, source):
    """Return the values with which a run starts from an earlier one, or from its export."""
    values = {"model.weights": source.file if draw.random() < 0.3 else source.folder}
    values |= {"model.activation": None, "model.initialisation": None}
    name = source.keys["model"]["name"]
    if draw.random() < 0.2:
        values["model.freeze"] = [FIRST_LAYERS.get(name.rpartition(":")[2], "features.0")]
    if draw.random() < 0.3 and ":" not in name:
        values["model.dropout"] = 0.1
    return values
