"""Export a run's model with int8 weights and activations, by ONNX Runtime, and compare it with the float file."""

import io
import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, redirect_stdout
from dataclasses import replace
from itertools import islice
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import thread_time
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import onnx
import torch
from torch import Tensor, nn

from structlearn.hpc import data
from structlearn.hpc.data.trees.stream import StreamSamples
from structlearn.hpc.files.hardware_names import processor_name
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.trained.export_check import root_cause, write_most_dynamic
from structlearn.hpc.trained.export_formats import ExportableModel, export_context, onnx_session
from structlearn.hpc.trained.export_inputs import ModelSignature
from structlearn.hpc.trained.export_model import (
    ExportResult,
    export_image_preprocessing,
    load_exportable,
    preprocessor_folder,
)
from structlearn.hpc.trained.int8_embeddings import quantize_embeddings
from structlearn.hpc.trained.latency import LATENCY_BATCH_SIZE, MAX_CPU_SAMPLE_MS, MAX_CPU_SAMPLE_VALUES
from structlearn.hpc.trained.preprocessors import save_preprocessor
from structlearn.hpc.trained.scored_splits import splits_to_score, task_of_outputs
from structlearn.hpc.trained.trained_model import TrainedModel
from structlearn.tasks.batch_tree import Batch, iter_tensors, map_tensors
from structlearn.tasks.model_call import ForwardFn, ModelCall
from structlearn.tasks.target_kinds import TARGET_KINDS
from structlearn.torch_utils.seeding import make_generator
from structlearn.torch_utils.weight_count import count_weights

CALIBRATION_SAMPLES: Final = 512
TIMING_ROUNDS, TIMING_SECONDS = 7, 0.02
"""The two files take turns so many times, each for so much CPU time. The median counts."""
_WEIGHT_OPS: Final = ("Conv", "Gemm", "MatMul")
_OPS_BETWEEN_CONVOLUTIONS: Final = ("Relu", "Clip", "MaxPool", "AveragePool", "GlobalAveragePool")

Feed = dict[str, npt.NDArray[Any]]


class Int8Result(NamedTuple):
    """Result of a quantized export."""

    export: ExportResult
    calibration_samples: int
    device: str
    files: dict[str, dict[str, Any]]
    """For `float` and `int8`: `bytes`, `ms`, `batch`, `batch_ms` (None if too slow), and the scores of `evaluate`."""


def export_int8(run_dir: Path, out: Path, size: float | str | None = None) -> Int8Result:
    """Write a run's model as a statically quantized ONNX file, and measure it beside the float one.

    The ranges of the activations come from training samples. Validation and test samples are only scored.

    Args:
        run_dir: the run's folder; it is not modified.
        out: the file; an existing one is replaced.
        size: one of the run's `pruning.sizes`; None: the last.

    Raises:
        ConfigError: there is no run, or it has a custom task.
        RunError: the run has not ended, its data have changed, or the model cannot be exported or quantized.
    """
    network = TrainedModel(run_dir, torch.device("cpu"), size)
    if network.output_kind not in TARGET_KINDS:
        raise ConfigError(
            f"--int8: {run_dir} has a custom task, or a custom loss without a data.task that fits its outputs, so an "
            f"ONNX file cannot be scored; leave --int8 out"
        )
    batches = _calibration_batches(network)
    exportable = load_exportable(run_dir, size)  # a model of its own, since the export changes it
    call = _exported_call(network, exportable, batches[0])
    feeds = [_feed(network, *call.arguments(batch)) for batch in batches]
    with TemporaryDirectory() as folder:
        paths = {name: Path(folder, f"{name}.onnx") for name in ("float", "int8")}
        inputs, notes = write_most_dynamic(exportable, "onnx", paths["float"])
        if len(list(Path(folder).iterdir())) > 1:
            raise RunError("--int8: weights of 2 GiB or more are not quantized; leave --int8 out")
        try:
            _quantize(paths["float"], paths["int8"], feeds, exportable.model)
            sessions = {name: onnx_session(path, threads=1) for name, path in paths.items()}
            times = time_sessions(sessions, feeds[0])
        except RunError, OSError:
            raise
        except Exception as error:  # those of ONNX Runtime have no common class
            raise RunError(f"--int8: ONNX Runtime fails on this network ({root_cause(error)}); leave it out") from error
        files = {name: {"bytes": path.stat().st_size, **times[name]} for name, path in paths.items()}
        for split in splits_to_score(network):
            task = replace(task_of_outputs(split.task()), call=call)
            for name, session in sessions.items():
                with network.reporting_errors(f"the {split.name} samples, as an ONNX file"):
                    files[name] |= split.score(_as_model(session, network), task)
        try:
            out.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(out, paths["int8"].read_bytes())
            steps = export_image_preprocessing(exportable, out)
            saved = save_preprocessor(exportable.model, preprocessor_folder(out), exportable.preprocessor)
        except OSError as error:
            raise RunError(f"{out} cannot be written ({error.strerror or error}); choose another --out") from None
    samples = sum(len(next(iter(feed.values()))) for feed in feeds)
    parameters = count_weights(exportable.model.parameters())
    written = ExportResult(
        files["int8"]["bytes"], parameters, (*exportable.notes, *notes, *steps, *saved.notes, *saved.warnings), inputs
    )
    return Int8Result(written, samples, f"{processor_name()}, 1 thread", files)


def _calibration_batches(network: TrainedModel) -> list[Batch]:
    """Return batches of training samples without augmentation: a random choice, or the first ones of a stream."""
    config, seed = network.config.data, network.config.seed
    dataset = network.original_data("--int8 calibrates on them, so put them back")
    if isinstance(dataset.train, StreamSamples):
        loader = data.build_loader(dataset, config, network.device, seed=seed, rank=0, world_size=1, cores=1)
        batches: Iterable[Batch] = islice(loader.training_batches(0), -(-CALIBRATION_SAMPLES // config.batch_size))
    else:
        chosen = np.sort(make_generator(seed, "probe").permutation(len(dataset.train))[:CALIBRATION_SAMPLES])
        batches = network.batches(dataset.train.select(torch.from_numpy(chosen)), config.without_carry())
    return [map_tensors(torch.clone, batch) for batch in batches]  # a loader may reuse its buffers


def _exported_call(network: TrainedModel, exportable: ExportableModel, batch: Batch) -> ModelCall:
    """Return how the file takes a batch: without the labels, unless the model needs them, as a decoder does."""
    call = network.finished.call.without_labels()
    return call if set(_feed(network, *call.arguments(batch))) == set(exportable.input_names) else network.finished.call


def _feed(network: TrainedModel, positional: tuple[Any, ...], keywords: Any) -> Feed:
    """Return the arguments of the model as the named inputs of its file."""
    signature = ModelSignature.of(network.model, positional, keywords)
    tensors = iter_tensors(signature.example)
    return {name: each.contiguous().numpy() for name, each in zip(signature.names, tensors, strict=True)}


def _as_model(session: Any, network: TrainedModel) -> ForwardFn:
    """Return a function in place of the run's model. A file's regression is in the targets' units, the run's is not."""

    def forward(*positional: Any, **keywords: Any) -> Tensor:
        outputs = torch.from_numpy(session.run(None, _feed(network, positional, keywords))[0])
        return outputs if network.scaler is None else network.scaler.apply(outputs)

    return forward


class _CalibrationReader:
    """What ONNX Runtime's quantizer takes as a `CalibrationDataReader`."""

    def __init__(self, feeds: Iterable[Feed]) -> None:
        self._feeds = iter(feeds)

    def get_next(self) -> Feed | None:
        return next(self._feeds, None)


def _quantize(source: Path, target: Path, feeds: Iterable[Feed], model: nn.Module) -> None:
    """Write a quantized version of a model's file. Raises RunError if no weight has become int8."""
    file = onnx.load(source)
    kinds = {node.op_type for node in file.graph.node}
    if not kinds.isdisjoint(_WEIGHT_OPS):
        _quantize_layers(source, target, feeds, kinds)
        file = onnx.load(target)
    quantize_embeddings(file.graph, model)
    if not any(stored.data_type == onnx.TensorProto.INT8 and stored.dims for stored in file.graph.initializer):
        raise RunError(
            "--int8: this network has no float32 linear, convolutional or embedding layer to quantize; leave it out"
        )
    onnx.save(file, target)


def _quantize_layers(source: Path, target: Path, feeds: Iterable[Feed], kinds: set[str]) -> None:
    """Write a file in the QDQ format, given the kinds of its operators."""
    from onnxruntime import quantization  # Python 3.15 lacks it

    # A residual sum stays in 8 bits. In attention a sum adds the mask, whose huge values would take the whole range.
    sums = ["Add"] if "Conv" in kinds and kinds.isdisjoint({"MatMul", "Softmax"}) else []
    with export_context(), _silenced():
        quantization.quantize_static(
            source,
            target,
            _CalibrationReader(feeds),
            op_types_to_quantize=[*_WEIGHT_OPS, *_OPS_BETWEEN_CONVOLUTIONS, *sums],
            per_channel=True,
            reduce_range=True,  # with all 8 bits of the weights, sums overflow on x86 processors without VNNI
            activation_type=quantization.QuantType.QUInt8,
            weight_type=quantization.QuantType.QInt8,
            # 256 levels would tie logits, and are too few for a regression.
            extra_options={"OpTypesToExcludeOutputQuantization": ["Gemm", "MatMul"]},
        )


@contextmanager
def _silenced() -> Iterator[None]:
    """Drop the quantizer's advice. It logs to the root logger, which would get a handler for good if it had none."""
    logging.getLogger().addHandler(handler := logging.NullHandler())
    try:
        with redirect_stdout(io.StringIO()):
            yield
    finally:
        logging.getLogger().removeHandler(handler)


def time_sessions(sessions: dict[str, Any], feed: Feed) -> dict[str, dict[str, Any]]:
    """Return the CPU time of each session for one sample and, unless that is too expensive, for a batch."""

    def median_ms(samples: int) -> dict[str, float]:
        inputs = {key: each[np.arange(samples) % len(each)] if each.ndim else each for key, each in feed.items()}
        rounds = [{name: _call_ms(each, inputs) for name, each in sessions.items()} for _ in range(1 + TIMING_ROUNDS)]
        return {name: float(f"{median(each[name] for each in rounds[1:]):.3g}") for name in sessions}

    single, values = median_ms(1), sum(each[:1].size for each in feed.values() if each.ndim)
    is_cheap = max(single.values()) <= MAX_CPU_SAMPLE_MS and values <= MAX_CPU_SAMPLE_VALUES
    batch = median_ms(LATENCY_BATCH_SIZE) if is_cheap else {}
    return {name: {"ms": single[name], "batch": LATENCY_BATCH_SIZE, "batch_ms": batch.get(name)} for name in sessions}


def _call_ms(session: Any, inputs: Feed) -> float:
    """Return the mean CPU time of a call. A session with one thread computes in the caller's."""
    began, calls = thread_time(), 0
    while (spent := thread_time() - began) <= TIMING_SECONDS or not calls:
        for _ in range(more := 1 + calls // 2):  # reading this clock may take as long as a call
            session.run(None, inputs)
        calls += more
    return 1e3 * spent / calls
