"""Infer ``model.stem`` from pretrained weights: a model with two variants follows them, whatever the image size.

Only headers and configurations are read, so this works on a login node.
"""

import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import IMAGE_FILES
from structlearn.hpc.config.sections.model import IMAGENET_SIDE, AlexNet, Convolutional, Vgg
from structlearn.hpc.run_folder import CHECKPOINTS_DIR, CONFIG_FILE, MANIFEST_FILE
from structlearn.hpc.runtime.errors import ConfigError

STEM_KEY: Final = "model.stem"
MAX_HEADER_BYTES: Final = 100_000_000
"""Limit of the format safetensors."""
_VGG_POSITIONS: Final = 49
_MOBILENET_V2_CONVOLUTIONS: Final = 53
"""Those of the form for ImageNet, with a head of `pooling: weldon`. The other form also projects its shortcuts."""
_FIRST_KERNELS: Final = {"alexnet": 11, "densenet121": 7, "googlenet": 7, "resnet18": 7, "resnet50": 7}
"""Side of the first convolution's filters in the form for ImageNet."""


def stem_for_weights(config: Config) -> str | None:
    """Return the stem of the model's pretrained weights; None if it is unknown or the image size implies it anyway."""
    model = config.model
    if not isinstance(model, AlexNet | Vgg | Convolutional) or model.stem != "auto" or model.weights is None:
        return None
    path = Path(model.weights)
    try:
        found = _stem_of_run(path, model.name) if path.is_dir() else _stem_of_file(path, model.name)
    except (ConfigError, OSError, ValueError, LookupError, TypeError, AttributeError):  # loading them reports that
        return None
    return None if found == _stem_for_dataset(config.data.name, getattr(config.data, "size", None)) else found


def _stem_for_side(side: int) -> str:
    return "cifar" if side < IMAGENET_SIDE else "imagenet"


def _stem_for_dataset(name: str, size: int | None) -> str | None:
    """Return what `stem: auto` means for a data set; None if that depends on the loaded samples."""
    if name in {"digits", *IMAGE_FILES}:
        return "cifar"
    return None if size is None else _stem_for_side(size)


def _stem_of_run(run_dir: Path, name: str) -> str | None:
    values = yaml_io.load_yaml(run_dir / CONFIG_FILE)
    if (stem := values["model"]["stem"]) != "auto":
        return str(stem)
    if known := _stem_for_dataset(values["data"]["name"], values["data"].get("size")):
        return known
    manifest = json.loads(max((run_dir / CHECKPOINTS_DIR).glob(f"*/{MANIFEST_FILE}")).read_bytes())["manifest"]
    tensors = (each for file in manifest["files"].values() for each in file["tensors"].items())
    return _stem_of_shapes(name, (tensor["shape"] for key, tensor in tensors if key.startswith("answer/")))


def _stem_of_file(path: Path, name: str) -> str | None:
    if not path.is_file():
        return None
    with path.open("rb") as file:
        header: dict[str, Any] = json.loads(file.read(min(int.from_bytes(file.read(8), "little"), MAX_HEADER_BYTES)))
    if exported := (header.pop("__metadata__", None) or {}).get("structlearn"):
        about = json.loads(exported)
        stem = str(about["model"]["stem"])
        return _stem_for_side(min(about["data"]["input_shape"][1:])) if stem == "auto" else stem
    return _stem_of_shapes(name, (tensor["shape"] for tensor in header.values()))


def _stem_of_shapes(name: str, shapes: Iterable[Sequence[int]]) -> str | None:
    """Return the stem that has tensors of these shapes. The two variants of mobilenet_v1 differ only in a stride."""
    matrices = [shape for shape in shapes if len(shape) > 1]
    filters = [shape for shape in matrices if len(shape) == 4]
    if not filters or name == "mobilenet_v1":
        return None
    if name in _FIRST_KERNELS:
        large = any(shape[-1] == _FIRST_KERNELS[name] for shape in filters)
    elif name == "mobilenet_v2":
        large = len(filters) <= _MOBILENET_V2_CONVOLUTIONS
    elif all(shape[2:] == [3, 3] for shape in matrices):  # VGG's convolutions without a head suit both forms
        return None
    else:  # timm has VGG's first linear layer as a convolution
        flattened = {_VGG_POSITIONS * shape[0] for shape in filters}
        large = any(shape[2:] == [7, 7] or shape[1] in flattened for shape in matrices)
    return "imagenet" if large else "cifar"
