"""Write an export, load it again, and compare its outputs with the model's, also for inputs of other sizes."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from structlearn.folding.output_equivalence import ReferenceOutputs, take_samples
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.trained.export_formats import EXPORT_FORMATS, ExportableModel, RunFile, export_context
from structlearn.hpc.trained.export_inputs import DynamicAxes, doubled, nearby, resize_inputs, single
from structlearn.tasks.batch_tree import describe_tree, iter_tensors
from structlearn.torch_utils.backend_precision import full_precision


class CheckedFile(NamedTuple):
    """What is known about a file that was written and compared."""

    inputs: str
    """The names, types and shapes that it takes; empty for weights."""
    notes: list[str]


def write_most_dynamic(network: ExportableModel, kind: str, path: Path) -> CheckedFile:
    """Write a program for inputs of any length or, if that fails, of the example's. Raises as :func:`write_checked`."""
    notes, axes = [], network.axes
    if axes.lengths:
        ones = {(index, size) for index, size in axes.lengths if size == 1}  # torch.export takes 1 for a constant
        with suppress(RunError):
            return write_checked(network._replace(example=resize_inputs(network.example, ones)), kind, path)
    if axes.lengths or not axes.batch:
        notes.append(
            f"the file takes only inputs of the sizes {describe_tree(network.example)}"
            f"{', with any number of samples' * bool(axes.batch)}"
        )
    checked = write_checked(network._replace(axes=DynamicAxes(axes.batch)), kind, path)
    return checked._replace(notes=notes + checked.notes)


def write_checked(network: ExportableModel, kind: str, path: Path) -> CheckedFile:
    """Write a file, and run it. Raises RunError if its outputs differ from the model's."""
    others, reference = " or ".join(name for name in EXPORT_FORMATS if name != kind), network.reference
    try:
        with export_context():
            inputs = EXPORT_FORMATS[kind].write(network, path)
        with export_context(), full_precision():
            run, notes = EXPORT_FORMATS[kind].load(network, path)
            is_loaded_into_model = kind == "safetensors"  # after a comparison of its bytes
            difference = (
                reference.error(run(reference)) if is_loaded_into_model else reference.error_on_all(network.model, run)
            )
    except RunError, OSError:
        raise
    except Exception as error:
        raise RunError(
            f"this network cannot be written as {kind} and run again ({root_cause(error)}); take --format {others}"
        ) from error
    if reference.is_random and kind == "onnx":
        notes.append("the network draws random numbers in evaluation mode, so the file's outputs could not be compared")
    elif difference > reference.tolerance:
        checker = "".join(f". The fault may be the check's: {note}" for note in notes)
        raise RunError(
            f"as {kind} this network gives other outputs than the run's model (by {difference:.2g} of the largest "
            f"output; rounding explains {reference.tolerance:.2g}), so no file is written; take --format {others}"
            f"{checker}"
        )
    elif kind != "safetensors":
        with export_context(), full_precision():
            notes += _check_other_sizes(network, run)
    return CheckedFile(inputs, notes)


def _check_other_sizes(network: ExportableModel, run: RunFile) -> list[str]:
    """Return a note on the sizes that a file does not take. Raises RunError if it must not have dynamic lengths."""
    failed, takes_other_length = [], False
    for reference, is_length in _other_sizes(network):
        try:
            is_right = reference.error(run(reference)) <= network.reference.tolerance
        except Exception:  # noqa: BLE001 - the errors of the runtimes have no common class
            failed.append(describe_tree(reference.inputs))
            continue
        if is_length and not is_right:
            raise RunError("the trace holds only for the length of its example")
        takes_other_length |= is_length
        if not is_right:
            failed.append(describe_tree(reference.inputs))
    if network.axes.lengths and not takes_other_length:
        raise RunError("the file takes no other length")
    if not failed:
        return []
    return [f"unlike the model, the file fails or gives other outputs for inputs of the sizes {' and '.join(failed)}"]


def _other_sizes(network: ExportableModel) -> Iterator[tuple[ReferenceOutputs, bool]]:
    """Yield the model's outputs for other sizes that it takes, and whether each has another length, of more than 1."""
    axes, signature = network.axes, network.signature
    inputs = tuple(iter_tensors(network.reference.inputs))
    pairs = zip(inputs, iter_tensors(network.example), strict=True)  # the reference has another number of samples
    batch = frozenset((0, len(tensor)) for tensor, first in pairs if first.dim() and (0, len(first)) in axes.batch)
    lengths, call = axes.lengths, signature or (lambda model, given: model(*given))
    trials = [(lengths, nearby, True), (lengths, doubled, True), (lengths, single, False), (batch, single, False)]
    samples: dict[Callable[[int], int], int] = {}
    if network.reference.in_turn:  # no pass has more tokens than the reference's
        trials.append((lengths, _longer_by_half, True))
        samples = {doubled: 1, _longer_by_half: 2}
    for chosen, new_size, is_length in trials:
        if not chosen:
            continue
        try:
            resized = resize_inputs(inputs, chosen, new_size)
            if new_size in samples:
                resized = take_samples(resized, slice(samples[new_size]))
            reference = network.reference.for_inputs(network.model, resized, call)
        except Exception:  # noqa: BLE001, S112 - the model itself does not take this size
            continue
        yield reference, is_length


def _longer_by_half(size: int) -> int:
    return size + size // 2


def root_cause(error: BaseException) -> str:
    """Return the first line of the error at the root of a chain of causes."""
    while error.__cause__ is not None:
        error = error.__cause__
    return f"{type(error).__name__}: {str(error).strip()}".partition("\n")[0][:300]
