"""Export of a run's trained network, as one file that does not need this package.

Scaling layers, switches, heads, factors of residual branches and BatchNorms are folded away first. The file holds plain
torch layers, as small as the run has made them.
"""

import io
import json
import logging
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from structlearn import __version__
from structlearn.hpc.config.folder import write_atomically
from structlearn.hpc.config.read import run_id
from structlearn.hpc.errors import RunError
from structlearn.hpc.methods.answer import read
from structlearn.hpc.methods.network import described
from structlearn.hpc.methods.weights import BATCH_NORMS, METADATA, describe
from structlearn.merge import Merged, merge_batch_norms


class Exported(NamedTuple):
    """Result of an export."""

    bytes: int
    parameters: int
    passed_over: tuple[str, ...]
    """Damaged checkpoints that were skipped for an older one, one sentence each."""


class Answer(NamedTuple):
    """The trained network of a run: plain layers, on the CPU, in evaluation mode."""

    model: nn.Module
    example: Tensor
    """A batch of zeros, (2, *input_shape)."""
    about: dict[str, Any]
    """Metadata about the model and the data."""
    passed_over: tuple[str, ...]
    merged: Mapping[str, Merged]
    """BatchNorms that were merged into the layers before them."""


def export(run_dir: Path, kind: str, out: Path) -> Exported:
    """Write the trained network of a run to a file.

    Args:
        run_dir: the run's folder; nothing in it is changed.
        kind: the file format, a key of WRITERS.
        out: the file; an existing one is replaced.

    Raises:
        RunError: the run has not ended, its checkpoints are damaged, or the file cannot be written.
        ConfigError: there is no run.
    """
    answer = load(run_dir)
    with quiet():
        content = WRITERS[kind](answer, json.dumps(answer.about))
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(out, content)
    except OSError as error:
        raise RunError(f"{out} cannot be written ({error.strerror or error}); choose another --out") from None
    parameters = sum(parameter.numel() for parameter in answer.model.parameters())
    return Exported(len(content), parameters, answer.passed_over)


def load(run_dir: Path) -> Answer:
    """Load the trained network from a run's newest intact checkpoint, as plain layers. Raises as :func:`export`."""
    ended = read(run_dir)
    merged: dict[str, Merged] = {}
    model = merge_batch_norms(ended.model, ended.example, merged)
    about = {
        "version": __version__,
        "run_id": run_id(ended.config),
        "model": described(ended.config.model),
        "widths": widths(model),
        "data": ended.data,
    }
    return Answer(model, ended.example, about, ended.passed_over, merged)


def widths(model: nn.Module) -> dict[str, int]:
    """Return the number of units of each layer, by the layer's name."""
    sizes = ("out_features", "out_channels", "hidden_size")
    return {
        name: int(getattr(module, size))
        for name, module in model.named_modules()
        for size in sizes
        if isinstance(getattr(module, size, None), int)
    }


# --- formats -------------------------------------------------------------------------------------------


def pt2(answer: Answer, about: str) -> bytes:
    """Return a torch.export program for batches of any size; use it as `torch.export.load(FILE).module()(x)`."""
    file = io.BytesIO()
    torch.export.save(_program(answer), file, extra_files={f"{METADATA}.json": about})
    return file.getvalue()


def onnx(answer: Answer, about: str) -> bytes:
    """Return an ONNX model with `input` (batch, ...) and `output` (batch, ...)."""
    program = torch.onnx.export(
        _program(answer),
        (),
        dynamo=True,
        input_names=["input"],
        output_names=["output"],
        dynamic_shapes=({0: "batch"},),
        verbose=False,
    )
    assert program is not None
    program.model.metadata_props[METADATA] = about
    model = program.model_proto
    batch = model.graph.input[0].type.tensor_type.shape.dim[0].dim_param  # torch 2.6 keeps a name of its own
    for value in (*model.graph.input, *model.graph.output, *model.graph.value_info):
        for axis in value.type.tensor_type.shape.dim:
            if batch and axis.dim_param == batch:
                axis.dim_param = "batch"
    content: bytes = model.SerializeToString()
    return content


def safetensors(answer: Answer, about: str) -> bytes:
    """Return parameters and buffers by their names; the metadata describes the network that they belong to.

    They also hold what a run that starts from the file needs to get the BatchNorms back.
    """
    from safetensors.torch import save

    tensors = {name: value.detach().clone().contiguous() for name, value in answer.model.state_dict().items()}
    return save(tensors, {METADATA: about} | ({BATCH_NORMS: describe(answer.merged)} if answer.merged else {}))


WRITERS: Final[Mapping[str, Callable[[Answer, str], bytes]]] = {
    "pt2": pt2,
    "onnx": onnx,
    "safetensors": safetensors,
}


def _program(answer: Answer) -> torch.export.ExportedProgram:
    """Return the program for batches of any size from which both pt2 and ONNX are made.

    So the network is traced in one way for both. TorchScript, and ONNX by tracing, are deprecated.
    """
    try:
        shapes = ({0: torch.export.Dim("batch")},)
        return torch.export.export(answer.model, (answer.example,), dynamic_shapes=shapes, strict=False)
    except Exception as error:
        reason = str(error).strip().partition("\n")[0]
        raise RunError(
            f"torch.export cannot follow this network's forward pass for batches of any size ({reason}); "
            f"take --format safetensors, which holds the weights alone"
        ) from error


@contextmanager
def quiet() -> Iterator[None]:
    """Silence torch's log messages and warnings during an export."""
    log = logging.getLogger("torch.onnx")
    level = log.level
    log.setLevel(logging.ERROR)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            yield
    finally:
        log.setLevel(level)
