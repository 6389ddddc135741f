"""Starting files for images, tables, text and token ids."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.data_files.dataset_metadata import read_dataset_metadata
from structlearn.hpc.config.data_files.locate import locate_data_files
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.sections.data import Tabular
from structlearn.hpc.config.sections.data_images import CustomImages
from structlearn.hpc.data.tables import read_path_table
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.starter.starter_file import StarterFile, comment, entry

_LARGEST_SIDE: Final = 224
_SMALL_SIDE: Final = 64
"""Up to this side, images get a small model, and crops that keep most of them."""
_FEW_PHOTOS: Final = 5000
"""Up to this many training images, a pretrained model is proposed."""
_PRETRAINED_MODEL: Final = "timm/resnet18.a1_in1k"
_PRETRAINED_WEIGHTS: Final = Path("weights/resnet18/model.safetensors")
_FINE_TUNING_EPOCHS: Final = 10
_MAX_NAMED: Final = 8
_CONTEXT_LENGTHS: Final = (64, 32, 16, 8)
_TOKEN_CONTEXT_LENGTHS: Final = (256, 128, *_CONTEXT_LENGTHS)
_SEQUENCE_BATCH_SIZE: Final = 16
_QUICKLY_READ_TOKENS: Final = 10**8

TRAINING_FRACTION: Final = 0.72
"""What remains of a data set without splits, after the test and the validation are held out."""
_STEPS: Final = (3000, 300_000)
_EPOCHS: Final = (10, 100)
"""The ranges in which a first run should lie. The upper limits take precedence."""
_MIN_STEPS_PER_EPOCH: Final = 4

DataKeys = dict[str, tuple[Any, str]]
"""The keys of the section `data`, each with its value and a comment."""


def choose_batch_size(samples: int, usual: int) -> int:
    """Return the usual batch size, or a smaller power of two if an epoch would else have too few steps."""
    return min(usual, 1 << max(0, (samples // _MIN_STEPS_PER_EPOCH).bit_length() - 1))


def training_file(
    found: str,
    data: DataKeys,
    given: Mapping[str, Any],
    model: tuple[str, str],
    samples: int,
    batch_size: int,
    *,
    counts_tokens: bool = False,
) -> StarterFile:
    """Return the starting file of a training run.

    Args:
        found: what the data are.
        data: the keys of the section `data` that were found or chosen.
        given: those that the user has set, which take precedence.
        model: the model's name, and a comment.
        samples: the number of training samples, roughly.
        batch_size: the usual one for such data.
        counts_tokens: give the length in tokens, because a single epoch may be too long.
    """
    batch_size = choose_batch_size(samples, batch_size)
    data = data | {"batch_size": (batch_size, "of each rank")}
    data |= {key: (value, data.get(key, (None, ""))[1]) for key, value in given.items()}
    least, most = (math.ceil(steps * batch_size / max(1, samples)) for steps in _STEPS)
    epochs = min(max(least, _EPOCHS[0]), most, _EPOCHS[1])
    length = entry("epochs", epochs, "the best epoch's model is kept; raise it later to train on")
    if counts_tokens:
        tokens = min(_STEPS[0] * batch_size, _EPOCHS[1] * samples) * data["length"][0]
        length = entry("tokens", tokens, "for a first run; raise it later to train on")
    lines = [
        length,
        "data:",
        *(entry(f"  {key}", value, about) for key, (value, about) in data.items()),
        entry("model", {"name": model[0]}, model[1]),
        entry("optimizer", {"name": "auto"}, "needs no learning rate and no schedule"),
        entry("exchange", {"name": "auto"}, "with --ranks N: measures the link, compresses if it is slow"),
        "",
        comment("If it overfits, give the optimizer weight_decay: auto, or add:"),
        comment("regularizers: [{name: dropout, rate: auto}]"),
        "",
        comment("For a model with a quarter of the FLOPs:"),
        comment("pruning: {name: budget, flops: 0.25}"),
        "",
        comment("For many runs, with structlearn submit:"),
        comment("sweep: {grid: {model.width: [0.5, 1, 2]}, seeds: 3}"),
        comment("resources: {ranks: 1, gpus_per_rank: 1, timeout_min: 60}"),
    ]
    return StarterFile(found, lines)


def digits_file(given: Mapping[str, Any]) -> StarterFile:
    """Return a starting file that needs no data of the user's."""
    data: DataKeys = {"name": ("digits", "embedded; structlearn data lists the others")}
    return training_file("the embedded digits", data, given, ("cnn", "structlearn models lists the others"), 1294, 32)


def images_file(root: Path, given: Mapping[str, Any]) -> StarterFile:
    """Return the starting file for images. It lists the files, and reads a sample of them for their sizes."""
    from structlearn.hpc.images.inspection import summarize_images
    from structlearn.hpc.images.open_dataset import describe_listing, open_images

    section = validate_config({"data": {**given, "name": "images", "root": str(root)}}).data
    assert isinstance(section, CustomImages)
    read_table = partial(read_path_table, encoding=section.encoding)
    source = open_images(root, columns=section.columns, read_table=read_table, encoding=section.encoding)
    summary = summarize_images(source)
    side = summary.pixels["median"][0]
    size = given.get("size", max(8, min(side, _LARGEST_SIDE)))
    small = size <= _SMALL_SIDE
    data: DataKeys = {
        "name": ("images", ""),
        "root": (str(root), ""),
        "size": (size, f"pixels; the median shorter side is {side}"),
        "augment": ({"crop": 0.7 if small else 0.35, "flip": True}, "flip: false if left and right matter"),
    }
    if small:
        data["centre"] = (1.0, "evaluate on the whole image")
    model = ("cnn", "or resnet18, vit") if small else ("resnet18", "add weights: FILE to fine-tune trained weights")
    samples = summary.parts["train"] * (1 if len(summary.parts) > 1 else TRAINING_FRACTION)
    found = describe_listing(source.listing)
    to_do = "some images cannot be read; structlearn data verify lists them" if summary.unreadable else ""
    starter = training_file(found, data, given, model, int(samples), 32)
    return replace(starter, to_do=to_do, has_few_photos=not small and samples <= _FEW_PHOTOS)


def propose_pretrained(command: str, run_dir: str) -> list[str]:
    """Return the lines that say how to get a pretrained model, and to fine-tune it with a `train` command."""
    weights = _PRETRAINED_WEIGHTS
    return [
        "With so few photos, a ResNet-18 pretrained on ImageNet (47 MB) is usually far more accurate. To use it:",
        "    pip install huggingface_hub",
        f"    hf download {_PRETRAINED_MODEL} {weights.name} --local-dir {weights.parent}",
        f"    {command} --model.weights {weights} --epochs {_FINE_TUNING_EPOCHS} --run_dir {run_dir}",
    ]


def table_file(root: Path, given: Mapping[str, Any]) -> StarterFile:
    """Return the starting file for a table, or for a folder with a table for each split."""
    from structlearn.hpc.data.tables.task_guess import guess_task  # it loads pandas

    section = validate_config({"data": {**given, "name": "tabular", "root": str(root)}}).data
    assert isinstance(section, Tabular)
    guess = guess_task(section, section.task if "task" in given else "")
    targets, inputs = guess.table.target_names, guess.table.inputs
    data: DataKeys = {
        "name": ("tabular", ""),
        "root": (str(guess.alone), "the test file has no targets") if guess.alone else (str(root), ""),
    }
    if guess.names:
        others = _format_some([name for name in guess.names if name not in targets])
        data["target"] = (targets[0], f"{guess.why}; the others: {others}")
    data["task"] = (guess.task, "classification, regression or multilabel")
    if guess.has_unlabelled:
        data["unlabelled"] = ("drop", "some rows have no target")
    classes = f" into {len(guess.classes):,} classes ({_format_some(guess.classes)})" if guess.classes else ""
    rows = f"{'' if guess.is_whole else 'more than '}{len(inputs):,} rows"
    found = f"a table of {rows}; {guess.task} of {', '.join(targets)}{classes}"
    model = ("cnn" if inputs.ndim == 4 else "mlp", "structlearn models lists the others")
    return training_file(found, data, given, model, int(TRAINING_FRACTION * len(inputs)), 32)


def _format_some(names: Sequence[str]) -> str:
    return ", ".join(name[:30] for name in names[:_MAX_NAMED]) + ", ..." * (len(names) > _MAX_NAMED)


def text_file(root: Path, given: Mapping[str, Any]) -> StarterFile:
    """Return the starting file for a text, with the longest usual context that each of its splits has room for."""
    length, samples = _longest_context({**given, "name": "text", "root": str(root)}, _CONTEXT_LENGTHS)
    if not samples:
        raise ConfigError(f"{root}: is too short to train on; give a longer text")
    data: DataKeys = {
        "name": ("text", "predict each next character"),
        "root": (str(root), "the last tenth is for validation and test" if root.is_file() else ""),
        "length": (length, "characters of context"),
    }
    found = f"a text with about {samples * length:,} characters for training"
    return training_file(found, data, given, ("gpt", "or lstm"), samples, _SEQUENCE_BATCH_SIZE)


def tokens_file(root: Path, given: Mapping[str, Any]) -> StarterFile:
    """Return the starting file for token ids: a file, a folder of shards or a pattern. It reads only their headers."""
    length, samples = _longest_context({**given, "name": "tokens", "root": str(root)}, _TOKEN_CONTEXT_LENGTHS)
    if not samples:
        raise ConfigError(f"{root}: a split has too few tokens for one sample of {length}; give more tokens")
    data: DataKeys = {
        "name": ("tokens", "predict each next token"),
        "root": (str(root), ""),
        "length": (length, "tokens of context"),
        "vocab_size": (None, "your tokenizer's; null: a new run reads all files for the largest id"),
    }
    found = f"token ids, about {samples * length:,} of them for training"
    model = "llama", "a small one; set its embedding, layers and heads"
    starter = training_file(found, data, given, model, samples, _SEQUENCE_BATCH_SIZE, counts_tokens=True)
    if "vocab_size" in given or samples * length <= _QUICKLY_READ_TOKENS:
        return starter
    return replace(starter, to_do="set data.vocab_size, or each new run reads all files for their largest id")


def _longest_context(keys: Mapping[str, Any], lengths: Sequence[int]) -> tuple[int, int]:
    """Return the first length that each split has room for, and the training samples with it; 0 if there is none."""
    for length in [keys["length"]] if "length" in keys else lengths:
        section = validate_config({"data": {**keys, "length": length}}).data
        if samples := read_dataset_metadata(section, locate_data_files(section)).samples:
            return length, samples[0]
    return length, 0
