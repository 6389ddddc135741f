"""Export a run's trained model to a file that can be used without this package.

Scaling layers, Alrao's switch and heads, residual scales and BatchNorms are folded away first, so the file holds plain
torch layers at their pruned size. It is moved into place only if it reproduces the outputs of the run's model.
"""

from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from structlearn import __version__
from structlearn.arguments.secrets import without_secrets
from structlearn.folding.batch_norm_merging import BATCH_NORMS, MergedBatchNorm, merge_batch_norms
from structlearn.folding.output_equivalence import ReferenceOutputs
from structlearn.folding.output_rescaling import rescale_by_hook, rescale_outputs
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.sections.model import CustomModel
from structlearn.hpc.data.image_preprocessing import save_zca, zca_path
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.locks.atomic_write import sync_folder
from structlearn.hpc.methods.build_model import describe_model
from structlearn.hpc.methods.final_model import FinishedRun, describe_best_head, load_finished_run
from structlearn.hpc.methods.sharded_analysis import has_long_sequences
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.trained.export_check import root_cause, write_most_dynamic
from structlearn.hpc.trained.export_formats import ExportableModel, layer_widths
from structlearn.hpc.trained.export_inputs import (
    DynamicAxes,
    Inputs,
    ModelSignature,
    TensorInterface,
    find_signature,
    resize_inputs,
    shorten_signature,
)
from structlearn.hpc.trained.export_recurrent import is_recurrent
from structlearn.hpc.trained.export_transformers import check_out_folder, with_short_example, write_transformers
from structlearn.hpc.trained.export_weights import write_weights
from structlearn.hpc.trained.peft_models import has_adapters
from structlearn.hpc.trained.preprocessors import HUB_OPTIONS, ImageInputs, PreprocessorSource, save_preprocessor
from structlearn.hpc.trained.transformers_folder import STOCK_FILE, name_outputs, presents_as_transformer
from structlearn.rebuild.transformers_models import inner_transformers
from structlearn.tasks.batch_tree import describe_tree, iter_tensors, map_tensors
from structlearn.torch_utils.backend_precision import full_precision
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.restore_state import use_buffer_copies
from structlearn.torch_utils.weight_count import count_weights
from structlearn.training.plain import needs_folding, plain


class ExportResult(NamedTuple):
    """Result of an export."""

    bytes: int
    parameters: int
    notes: tuple[str, ...]
    """Messages for the user, one sentence each, for example about damaged checkpoints that were skipped."""
    inputs: str = ""
    """The names, types and shapes of the inputs of a pt2 or ONNX file."""


def export_run(run_dir: Path, kind: str, out: Path, size: float | str | None = None) -> ExportResult:
    """Write a run's trained model to a file, after checking that the file reproduces the model's outputs.

    Args:
        run_dir: the run's folder; it is not modified.
        kind: the file format, a key of EXPORT_FORMATS.
        out: the file; an existing one is replaced.
        size: one of the run's `pruning.sizes`; None: the last.

    Raises:
        RunError: the run has not ended, its checkpoints are damaged, the format cannot hold the model, or the file
            cannot be written.
        ConfigError: there is no run.
    """
    return write_export(load_exportable(run_dir, size, only_weights=kind == "safetensors"), kind, out)


def export_folder(run_dir: Path, folder: Path, size: float | str | None = None) -> ExportResult:
    """Write a run's trained model as a folder for transformers. Raises as :func:`export_run`."""
    check_out_folder(folder)
    finished = with_short_example(load_finished_run(run_dir, plain=False, size=size))
    is_new = not folder.exists()
    try:
        return write_export(make_exportable(finished, run_dir), "transformers", folder / STOCK_FILE)
    except RunError:
        if is_new:
            with suppress(OSError):
                folder.rmdir()
        raise


def write_export(network: ExportableModel, kind: str, out: Path) -> ExportResult:
    """Write a loaded model to a file, as :func:`export_run` does."""
    model, inputs, is_folder = network.model, "", False
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(".tmp", f".{out.name}.", out.parent) as folder:
            staged = Path(folder, out.name)
            if kind in {"safetensors", "transformers"}:
                write = write_weights if kind == "safetensors" else write_transformers
                model, notes, is_folder = write(network, staged, out)
                size = staged.stat().st_size
            else:
                inputs, notes = write_most_dynamic(network, kind, staged)
                size = sum(each.stat().st_size for each in staged.parent.iterdir())
                for weights in set(staged.parent.iterdir()) - {staged}:
                    notes.append(f"the weights are in {out.with_name(weights.name)}; keep that file beside {out.name}")
            _move_export(staged, out)
        saved = save_preprocessor(model, out.parent if is_folder else preprocessor_folder(out), network.preprocessor)
        steps = export_image_preprocessing(network, out)
        sync_folder(out.parent)
    except OSError as error:
        raise RunError(f"{out} cannot be written ({error.strerror or error}); choose another --out") from None
    parameters = count_weights(model.parameters())
    return ExportResult(size, parameters, (*network.notes, *notes, *steps, *saved.notes, *saved.warnings), inputs)


def export_image_preprocessing(network: ExportableModel, out: Path) -> list[str]:
    """Write a model's whitening beside its file, and return notes on how images become its inputs."""
    preprocessing = network.image_preprocessing
    if preprocessing is None:
        return []
    notes = [f"the file takes images after {preprocessing.steps.describe()}"]
    if preprocessing.zca is not None:
        save_zca(preprocessing.zca, out)
        notes.append(f"the whitening is (x.flatten(1) - mean) @ matrix, with the tensors in {zca_path(out)}")
    return notes


def preprocessor_folder(out: Path) -> Path:
    """Return where the tokenizer or processor of a single file goes. Its own folder may hold anything."""
    return out.with_name(f"{out.name}.preprocessor")


def _move_export(staged: Path, out: Path) -> None:
    """Move a file into place, after the other files of its folder."""
    for file in [path for path in staged.parent.rglob("*") if path.is_file() and path != staged]:
        out.unlink(missing_ok=True)  # an earlier export must never meet these files
        target = out.parent / file.relative_to(staged.parent)
        target.parent.mkdir(exist_ok=True)
        file.replace(target)
    staged.replace(out)


def load_exportable(run_dir: Path, size: float | str | None = None, *, only_weights: bool = False) -> ExportableModel:
    """Load the trained model from a run's newest intact checkpoint, as plain layers. Raises as :func:`export_run`."""
    return make_exportable(load_finished_run(run_dir, plain=False, size=size), run_dir, only_weights=only_weights)


def inference_module(finished: FinishedRun, run_dir: Path) -> tuple[nn.Module, Inputs]:
    """Return the module that an export would hold, and its example. Only a model with layers to fold is compared."""
    finished = finished.without_regularizers()
    if finished.scaler is None:
        model, _ = _single_model(finished)
        found = None if _has_layers_to_fold(model) else find_signature(finished, model)
        if found is not None:
            needs_signature = _needs_signature(finished, model, shorten_signature(model, found))
            return TensorInterface(model, found) if needs_signature else model, found.example
    exportable = make_exportable(finished, run_dir, only_weights=True)
    return exportable.tensor_module(), exportable.example


def _has_layers_to_fold(model: nn.Module) -> bool:
    return needs_folding(model) or any(isinstance(module, BATCH_NORMS) for module in model.modules())


def make_exportable(finished: FinishedRun, run_dir: Path, *, only_weights: bool = False) -> ExportableModel:
    """Convert a run that was loaded with ``plain=False``. Its model is moved to the CPU, and may be modified.

    With `only_weights`, no program will be traced. Short sequences are then compared, unless something could go wrong
    at long range alone: a layer is folded, or a configuration of transformers may describe the model.
    """
    finished = finished.without_regularizers()
    (trained, notes), scaler = _single_model(finished), finished.scaler
    if scaler is not None and finished.config.task is not None:
        scaler, notes = (
            None,
            (*notes, "the file has the model's outputs as they are; its task got standardized targets"),
        )
    merged: dict[str, MergedBatchNorm] = {}
    with full_precision():
        found = find_signature(finished, trained)
        example = () if found is None else found.example
        signature, axes, compared = None, DynamicAxes(), example
        is_folded = scaler is not None or _has_layers_to_fold(trained)
        if found is not None:
            is_rebuilt = is_folded or bool(inner_transformers(trained))
            tried = shorten_signature(trained, found) if only_weights and not is_rebuilt else found
            signature = found if _needs_signature(finished, trained, tried) else None
            axes = DynamicAxes.find(trained, tried, lengths=not only_weights and _may_vary_in_length(finished))
            compared = resize_inputs(tried.example, axes.batch)
        in_turn = len(axes.batch) == 1 and scaler is None and has_long_sequences(compared)
        try:
            reference = ReferenceOutputs(trained, compared, found or _weights, in_turn=in_turn)
        except Exception as error:
            raise RunError(
                f"{run_dir}: the network fails on the CPU ({root_cause(error)}), where an export is compared with it; "
                f"let its forward pass take the device from its inputs"
            ) from error
        model, is_plain = _fold(trained, scaler, reference)
        if is_plain:
            keeps_names = finished.has_trial_batch and isinstance(finished.config.model, CustomModel)
            keeps_names = keeps_names or presents_as_transformer(model) or has_adapters(model)
            if isinstance(example, Tensor) and not keeps_names:
                merge_batch_norms(model, example, merged)
    _name_classes(model, found, finished.data)
    metadata = {
        "version": __version__,
        "run_id": compute_run_id(finished.config),
        "model": without_secrets(describe_model(finished.config.model)),
        "widths": layer_widths(model),
        "data": finished.data,
    }
    if signature is not None:
        metadata["inputs"] = dict(zip(signature.names, map(describe_tree, iter_tensors(example)), strict=True))
    uncallable = (
        ""
        if found
        else (
            "the run's task calls only parts of the model, so there is no forward pass to export or time; "
            "--format safetensors holds the weights"
        )
    )
    return ExportableModel(
        model, example, metadata, notes, merged, reference, is_plain, signature, axes, uncallable,
        _preprocessor_source(finished), finished.is_earlier_size, finished.preprocessing,
    )  # fmt: skip


def _fold(trained: nn.Module, scaler: TargetScaler | None, reference: ReferenceOutputs) -> tuple[nn.Module, bool]:
    """Return the model with outputs in the targets' units, and whether it is plain. The reference gets these units."""
    if scaler is None and not needs_folding(trained):
        return trained, True
    model = trained
    with suppress(ValueError):  # a switch behind a layer with shared weights
        model = plain(trained)
    if scaler is not None:
        reference.rescale(scaler.std, scaler.mean)
        if model is not trained:
            rescale_outputs(model, scaler.std, scaler.mean)
    if model is not trained and reference.matches(model, original=trained):
        return model, True
    if scaler is not None:
        rescale_by_hook(trained, scaler.std, scaler.mean)
    return trained, False


def _single_model(finished: FinishedRun) -> tuple[nn.Module, tuple[str, ...]]:
    """Return a run's model on the CPU, for Alrao with its best head, and the notes for the user so far."""
    traits, notes = model_traits(finished.model.cpu()), finished.skipped_checkpoints
    if finished.is_above_budget:
        notes += ("the model is above its budget, because the run has ended before its last cut",)
    for change in (*finished.changes, *describe_best_head(finished.model)):
        notes += (f"the file {change}; evaluate and predict use the model that was scored",)
    return traits.single_model(), notes


def _may_vary_in_length(finished: FinishedRun) -> bool:
    """Return whether inputs of other sizes make sense. Tables and resized images have one size, as in `predict`."""
    is_sequence = finished.data["task"] == "sequence" or is_recurrent(finished.model)
    is_tokens = isinstance(finished.example, Tensor) and not finished.example.is_floating_point()
    return finished.batch is not None or is_sequence or is_tokens or finished.data["task"] == "segmentation"


def _name_classes(model: nn.Module, signature: ModelSignature | None, data: dict[str, Any]) -> None:
    """Put the classes of the data into the configuration of a model of transformers."""
    if not presents_as_transformer(model):
        return
    with torch.no_grad(), use_buffer_copies(model):
        logits = None if signature is None else signature(model, map_tensors(torch.clone, signature.example))
    count = None
    if isinstance(logits, Tensor) and logits.dim() > 1:
        count = logits.shape[1 if data["task"] == "segmentation" else -1]
    name_outputs(model, data["task"], list(data.get("labels", ())), count)


def _preprocessor_source(finished: FinishedRun) -> PreprocessorSource:
    config, data, images = finished.config, finished.data, None
    if not isinstance(config.model, CustomModel):
        return PreprocessorSource()
    if len(data["input_shape"]) == 3 and config.data.facts.inputs == "images":
        channels = data["input_shape"][0]
        mean, std = (torch.tensor(data[key]).flatten().expand(channels).tolist() for key in ("mean", "std"))
        images = ImageInputs(tuple(data["input_shape"]), mean, std, is_only_scaled=finished.preprocessing is None)
    options = {key: value for key, value in config.model.options.items() if key in HUB_OPTIONS}
    return PreprocessorSource(options, config.model.name.partition(":")[0], images)


def _needs_signature(finished: FinishedRun, model: nn.Module, signature: ModelSignature) -> bool:
    """Return whether a model is more than a function from one tensor of a fixed shape to one tensor."""
    if finished.batch is not None or finished.config.task is not None:
        return True
    with suppress(Exception), torch.no_grad(), use_buffer_copies(model):  # its error is reported by the comparison
        return not isinstance(model(*map_tensors(torch.clone, signature.positional)), Tensor)
    return False


def _weights(model: nn.Module, _: object) -> list[Tensor]:
    return [each.detach() for each in model.parameters()]
