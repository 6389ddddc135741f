"""The file formats of an export: how each is written, and how a written file is run.

## Exported models

Each file of `structlearn export` has the JSON metadata `structlearn`. It is in the header of a safetensors file, in
`metadata_props` of an ONNX file, and in the extra file `structlearn.json` of a pt2 file.

| key | meaning |
|---|---|
| `version`, `run_id` | the release of structlearn, and the run |
| `model`, `widths` | the model, and the width of each layer by name |
| `data` | see below |
| `inputs` | for dicts, streams and collated batches: the dtype and shape of each input |

A safetensors file may also have `structlearn.batch_norms`, from which a run that starts from it recovers the merged
BatchNorms, and the metadata of [a saved pruned model](#saved-pruned-models). `structlearn.reconfigured` marks weights
that fit only the `config.json` that was written with them.

Beside a tokenizer or processor, `.preprocessor_checksums.json` has the SHA-256 of each of its files. A later export
replaces them only if none has changed.

### Data description

| key | meaning |
|---|---|
| `name`, `task`, `input_shape`, `outputs` | the data set, the task, the shape of a sample, and the number of outputs |
| `input_type` | the dtype of the inputs |
| `conversions` | present unless all was converted: `inputs`, `targets` and `keeps_float64` |
| `classes_kept` | present if the classes of pairs were not renumbered |
| `loss` | beside a custom loss without `align`: `scored_as`, the task that the outputs are known to serve, and more |
| `channels_moved` | present if the training images were not stored as `input_shape`, with the channels first |
| `mean`, `std` | the model takes `(x - mean) / std`; tokens and unconverted inputs have 0 and 1 |
| `preprocessing`, `image_shape` | if set: `contrast_norm`, `zca` and `crop`; the shape before them |
| `labels` | the names of the outputs |
| `columns` | of a table: the names of the inputs, in order |
| `encoding` | how its columns become inputs: `values` of categories, `minus` to subtract first, `fill` for gaps |
| `table` | the column names, targets and decimal mark of its file |
| `targets` | of a regression: the `mean` and `std` by which training standardized them |
| `target_axis` | present with `data.channel_axis`: the axis of the targets' fields, or `none` |
| `has_missing_targets` | present if rows of the table lack some of their targets |
| `split` | how the samples were split: `samples`, `seed`, `data_seed`, any `test_seed`, and if it is `inherited` |
| `order` | for each order of the samples, the pass and the number of its samples at which training ended |
| `constant` | the score of the best constant prediction |
| `steps_from_scratch` | present if a built-in model began with random weights: the steps that it has trained |

With `preprocessing`, the order is `(x - mean) / std`, contrast normalization, whitening, and a central crop
whose offset is rounded down. The whitening is `(x.flatten(1) - mean) @ matrix`, with the two tensors of
`FILE.zca.safetensors`, which is written beside the export.

Some kinds of data add further keys, from which `predict` prepares new inputs as in training.

A regression's outputs are in the units of its targets. If the weights of a custom model include the tensors
`answer_scale` and `answer_shift`, multiply its outputs by the first and add the second to get these units.
"""

import io
import json
import logging
import os
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, redirect_stderr
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from structlearn.arguments.signatures import readable_annotations
from structlearn.folding.batch_norm_merging import MergedBatchNorm
from structlearn.folding.output_equivalence import ReferenceOutputs
from structlearn.hpc.data.image_preprocessing import ImagePreprocessing
from structlearn.hpc.files.safetensors_state import read_safetensors, save_safetensors, to_flat_state
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.methods.pretrained.load_weights import (
    BATCH_NORMS_KEY,
    METADATA_KEY,
    RECONFIGURED_KEY,
    encode_merged_norms,
)
from structlearn.hpc.methods.sharded_analysis import has_long_sequences
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.trained.export_inputs import DynamicAxes, Inputs, ModelSignature, TensorInterface
from structlearn.hpc.trained.export_recurrent import Placeholders, onnx_operators, replace_placeholders
from structlearn.hpc.trained.preprocessors import PreprocessorSource
from structlearn.hpc.trained.pruned_folder import PRUNED_KEY, describe_pruned
from structlearn.rebuild.pruned_shape import resized_buffers
from structlearn.rebuild.transformers_models import is_transformers_model
from structlearn.structure.uncut_sizes import was_cut
from structlearn.tasks.batch_tree import iter_tensors, map_tensors
from structlearn.torch_utils.backend_precision import consistent_cudnn_switches
from structlearn.torch_utils.restore_state import use_buffer_copies

ONNX_INLINE_BYTES: Final = 2**31 - 2**26
"""Largest size of the weights inside an ONNX file: protobuf holds 2 GiB, and the graph needs some of that."""


class ExportableModel(NamedTuple):
    """A run's trained model, ready for export: plain layers, on the CPU, in evaluation mode."""

    model: nn.Module
    example: Inputs
    """The inputs of two samples."""
    metadata: dict[str, Any]
    """Metadata about the model and the data."""
    notes: tuple[str, ...]
    """Messages for the user, one sentence each."""
    merged: Mapping[str, MergedBatchNorm]
    """BatchNorms that were merged into the layers before them."""
    reference: ReferenceOutputs
    """Outputs of the run's own model, which a file must reproduce."""
    is_plain: bool
    """False if the layers that methods have added could not be folded, and are still in the model."""
    signature: ModelSignature | None = None
    """How the model takes its inputs; None: it takes one tensor, and returns one."""
    axes: DynamicAxes = DynamicAxes()
    """The axes whose size may differ from the example's."""
    uncallable: str = ""
    """Why the model has no forward pass to export. The reference then holds its weights."""
    preprocessor: PreprocessorSource = PreprocessorSource()
    """What is known about the tokenizer or processor of a model of transformers."""
    is_earlier_size: bool = False
    """Whether it is the model of a size before the run's last one."""
    image_preprocessing: ImagePreprocessing | None = None
    """What turns images into its inputs, if that takes more than their mean and standard deviation."""
    is_reconfigured: bool = False
    """Whether its layers were renumbered or rescaled for a configuration of transformers."""

    def tensor_module(self) -> nn.Module:
        """Return the model as a module from tensors to tensors. Raises RunError if it has no forward pass."""
        if self.uncallable:
            raise RunError(self.uncallable)
        return self.model if self.signature is None else TensorInterface(self.model, self.signature)

    @property
    def takes_long_sequences(self) -> bool:
        """Whether a pass on its example is worth avoiding."""
        return has_long_sequences(self.example)

    @property
    def input_names(self) -> tuple[str, ...]:
        """The names of the inputs."""
        return ("input",) if self.signature is None else self.signature.names

    def arguments(self, inputs: Inputs) -> tuple[tuple[Tensor, ...], dict[str, Tensor]]:
        """Return the positional and keyword arguments of an exported program: keywords if the model takes any."""
        tensors = tuple(iter_tensors(inputs))
        if self.signature is not None and self.signature.keywords:
            return (), dict(zip(self.input_names, tensors, strict=True))
        return tensors, {}


RunFile = Callable[[ReferenceOutputs], list[Tensor]]
"""Returns the outputs of a loaded file for the inputs of a reference."""


class ExportFormat(NamedTuple):
    """A file format."""

    write: Callable[[ExportableModel, Path], str]
    """Writes the file, and any others that it needs into the same folder. Returns a description of its inputs."""
    load: Callable[[ExportableModel, Path], tuple[RunFile, list[str]]]
    """Loads the file as a user would. Also returns notes."""


def write_pt2(network: ExportableModel, path: Path) -> str:
    """Write a torch.export program for batches of any size; use it as `torch.export.load(FILE).module()(x)`."""
    file, program = io.BytesIO(), _export_program(network, Placeholders())
    replace_placeholders(program)
    # The file stores the example, which may be training samples.
    program.example_inputs = map_tensors(torch.zeros_like, program.example_inputs)
    torch.export.save(program, file, extra_files={f"{METADATA_KEY}.json": json.dumps(network.metadata)})
    write_atomically(path, file.getvalue())
    return _describe_inputs(network, program)


def load_pt2(network: ExportableModel, path: Path) -> tuple[RunFile, list[str]]:
    """Load a program that :func:`write_pt2` has just written."""
    with path.open("rb") as file:
        program = torch.export.load(file).module()

    def run(reference: ReferenceOutputs) -> list[Tensor]:
        return reference.outputs_of(program, lambda model, inputs: _call(model, *network.arguments(inputs)))

    return run, []


def _call(model: nn.Module, positional: tuple[Tensor, ...], keywords: Mapping[str, Tensor]) -> Any:
    return model(*positional, **keywords)


def write_onnx(network: ExportableModel, path: Path) -> str:
    """Write an ONNX model with named inputs and `output` (batch, ...); large weights go to FILE.data."""
    import onnx

    exported = _export_program(network, onnx_operators(network.model))
    inputs = _describe_inputs(network, exported)
    program = torch.onnx.export(
        exported,
        (),
        dynamo=True,
        input_names=list(network.input_names),
        output_names=_output_names(exported),
        verbose=False,
    )
    assert program is not None
    program.model.metadata_props[METADATA_KEY] = json.dumps(network.metadata)
    weights = [each.const_value for each in program.model.graph.initializers.values()]
    if sum(each.nbytes for each in weights if each is not None) > ONNX_INLINE_BYTES:
        program.save(path, external_data=True)
        for written in path.parent.iterdir():
            with written.open("rb") as file:
                os.fsync(file.fileno())
        model = onnx.load(path, format="protobuf", load_external_data=False)
    else:
        model = program.model_proto
    names: dict[str, str] = {}  # torch has names of its own
    for value in model.graph.input:
        for index, axis in enumerate(value.type.tensor_type.shape.dim):
            if axis.dim_param and axis.dim_param not in names:
                name = "length" if "length" not in names.values() else f"{value.name}_{index}"
                names[axis.dim_param] = name if index else "batch"
    for value in (*model.graph.input, *model.graph.output, *model.graph.value_info):
        for axis in value.type.tensor_type.shape.dim:
            if axis.dim_param in names:
                axis.dim_param = names[axis.dim_param]
    write_atomically(path, model.SerializeToString())
    return inputs


def _output_names(program: torch.export.ExportedProgram) -> list[str]:
    count = len(program.graph_signature.user_outputs)
    return ["output"] if count == 1 else [f"output_{number}" for number in range(count)]


def onnx_session(path: Path, threads: int) -> Any:
    """Return a silent session of ONNX Runtime on the CPU."""
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads, options.log_severity_level = threads, 4
    return onnxruntime.InferenceSession(path, options, ["CPUExecutionProvider"])


def load_onnx(network: ExportableModel, path: Path) -> tuple[RunFile, list[str]]:
    """Load an ONNX model by ONNX Runtime.

    Where that is not installed or lacks a kernel (float64, bfloat16), the slower evaluator of `onnx` runs the model.
    """
    notes = []
    try:
        session = onnx_session(path, torch.get_num_threads())
    except Exception as error:  # noqa: BLE001 - its errors have no common class
        import onnx
        from onnx.reference import ReferenceEvaluator

        session = ReferenceEvaluator(onnx.load(path, format="protobuf"))
        reason = str(error).strip().partition("\n")[0][:300]
        notes.append(f"ONNX Runtime cannot run the file on this CPU ({reason}); it was checked with onnx.reference")

    def run(reference: ReferenceOutputs) -> list[Tensor]:
        tensors = iter_tensors(reference.inputs)
        inputs = {name: tensor.numpy() for name, tensor in zip(network.input_names, tensors, strict=True)}
        outputs = map(np.asarray, session.run(None, inputs))
        return [torch.from_numpy(np.array(each, None if each.dtype == np.float32 else np.float64)) for each in outputs]

    return run, notes


def write_safetensors(network: ExportableModel, path: Path) -> str:
    """Write parameters and buffers by name, with metadata that describes their model.

    The metadata also lets a run that starts from the file recover the merged BatchNorms.
    """
    if not network.is_plain:
        raise RunError(
            "the layers that the run's methods have added cannot be folded into this network without changing its "
            "outputs, so its weights alone are not the trained network; take --format pt2 or onnx"
        )
    tensors, metadata = to_flat_state(network.model.state_dict() | resized_buffers(network.model))
    if was_cut(network.model) and not network.merged:
        metadata[PRUNED_KEY] = describe_pruned(network.model)
    if network.is_reconfigured:
        metadata[RECONFIGURED_KEY] = "true"
    metadata[METADATA_KEY] = json.dumps(network.metadata)
    if is_transformers_model(network.model):
        metadata["format"] = "pt"
    if network.merged:
        metadata[BATCH_NORMS_KEY] = encode_merged_norms(network.merged)
    save_safetensors(path, tensors, metadata)
    return ""


def load_safetensors(network: ExportableModel, path: Path) -> tuple[RunFile, list[str]]:
    """Load a file's weights into the network. Raises ValueError if they are not the network's."""
    _check_same_weights(network.model, path)
    state, _ = read_safetensors(path, into=network.model.state_dict())
    unsaved = resized_buffers(network.model).keys() - network.model.state_dict().keys()
    network.model.load_state_dict({name: each for name, each in state.items() if name not in unsaved})
    return lambda reference: reference.outputs_of(network.model), []


def _check_same_weights(model: nn.Module, path: Path) -> None:
    """Compare the bytes of each dense tensor, since the compared outputs need not depend on all of its entries."""
    from safetensors import safe_open

    for name, own in model.state_dict().items():
        with safe_open(path, "pt") as file:  # what was read stays mapped while a file is open
            if name not in file.keys() or not isinstance(own, Tensor) or own.layout != torch.strided:  # noqa: SIM118
                continue
            pair = (own.resolve_conj().cpu(), file.get_tensor(name))
            if own.numel() and not torch.equal(*(each.contiguous().view(-1).view(torch.uint8) for each in pair)):
                raise ValueError(f"the file's {name} differs from the model's")


EXPORT_FORMATS: Final[Mapping[str, ExportFormat]] = {
    "pt2": ExportFormat(write_pt2, load_pt2),
    "onnx": ExportFormat(write_onnx, load_onnx),
    "safetensors": ExportFormat(write_safetensors, load_safetensors),
}


def _export_program(network: ExportableModel, recurrent: AbstractContextManager[Any]) -> torch.export.ExportedProgram:
    """Return the ``torch.export`` program, with a dynamic batch size, from which both pt2 and ONNX are made.

    Both formats thus trace the model in the same way, except for its recurrent layers, which the context `recurrent`
    replaces. TorchScript and tracing-based ONNX export are deprecated.
    """
    module, (positional, keywords) = (
        network.tensor_module(),
        network.arguments(map_tensors(torch.clone, network.example)),
    )
    try:
        shapes: Any = torch.export.ShapesCollection()
        free = network.axes.batch | network.axes.lengths
        for each in (*positional, *keywords.values()):
            shapes[each] = {axis[0]: torch.export.Dim.DYNAMIC for axis in enumerate(each.shape) if axis in free}
        # A failure prints the graph so far.
        with (
            use_buffer_copies(network.model),
            redirect_stderr(io.StringIO()),
            recurrent,
            readable_annotations(module.forward),
        ):
            return torch.export.export(module, positional, keywords, dynamic_shapes=shapes, strict=False)
    except Exception as error:
        reason = str(error).strip().partition("\n")[0]
        raise RunError(
            f"torch.export cannot follow this network's forward pass for batches of any size ({reason}); "
            f"take --format safetensors, which holds the weights alone"
        ) from error


def _describe_inputs(network: ExportableModel, program: torch.export.ExportedProgram) -> str:
    """Return a program's inputs, such as `input_ids int64 (batch, length <= 512)`. A number is a fixed size."""
    ranges = {str(symbol): bounds for symbol, bounds in program.range_constraints.items()}

    def describe(index: int, size: Any) -> str:
        if isinstance(size, int):
            return str(size)
        name, bounds = "length" if index else "batch", ranges.get(str(size))
        if bounds is not None and bounds.lower > 2:  # torch assumes 2 for every size
            name = f"{bounds.lower} <= {name}"
        return f"{name} <= {bounds.upper}" if bounds is not None and bounds.upper < 2**31 else name

    values = {node.name: node.meta["val"] for node in program.graph.find_nodes(op="placeholder")}
    parts = []
    for name, key in zip(network.input_names, program.graph_signature.user_inputs, strict=True):
        sizes = ", ".join(describe(index, size) for index, size in enumerate(values[key].shape))
        parts.append(f"{name} {str(values[key].dtype).removeprefix('torch.')} ({sizes})")
    return ", ".join(parts)


def layer_widths(model: nn.Module) -> dict[str, int]:
    """Return the number of output channels or neurons of each layer, by layer name."""
    sizes = ("out_features", "out_channels", "hidden_size")
    return {
        name: int(getattr(module, size))
        for name, module in model.named_modules()
        for size in sizes
        if isinstance(getattr(module, size, None), int)
    }


@contextmanager
def export_context() -> Iterator[None]:
    """Silence torch's log messages and warnings during an export, and let it read its own backend switches."""
    levels = {log: log.level for log in map(logging.getLogger, ("torch.onnx", "torch.fx.experimental.symbolic_shapes"))}
    for log in levels:
        log.setLevel(logging.ERROR)
    try:
        with warnings.catch_warnings(), consistent_cudnn_switches():
            warnings.simplefilter("ignore")
            yield
    finally:
        for log, level in levels.items():
            log.setLevel(level)
