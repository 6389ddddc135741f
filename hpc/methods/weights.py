"""Load pretrained weights (``model.weights``) from another run or from a file into a new model."""

import base64
import json
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.root import Config
from structlearn.hpc.config.weights import check_weights
from structlearn.hpc.data.dataset import DataSet
from structlearn.hpc.data.scaling import Scaler
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.files.flat_state import from_flat_state
from structlearn.hpc.methods.answer import read
from structlearn.hpc.methods.class_rows import OutputMatcher
from structlearn.hpc.methods.network import weights_of
from structlearn.hpc.methods.state import checksum
from structlearn.merge import Merged, merge_batch_norms, unmerged
from structlearn.models import MODELS
from structlearn.models.published import COUNT, from_published
from structlearn.rescale import fold, last_linear

METADATA: Final = "structlearn"
"""Metadata key in each export format: JSON with what is needed to use the model (pt2: with the suffix .json)."""
BATCH_NORMS: Final = "structlearn.batch_norms"
"""Metadata key for merged BatchNorms in a weights file (see :func:`encode_merged_norms`)."""
Load = Callable[[nn.Module], None]
"""Loads weights into a new network."""
Trained = tuple[dict[str, Tensor], dict[str, Tensor]]
"""A model's weights in two forms: as trained, and with BatchNorms merged as in an export."""


class Fit(NamedTuple):
    """How pretrained weights fit into a model."""

    taken: dict[str, Tensor]
    """Tensors that fit, by their names in the network."""
    fresh: list[str]
    """Layers of the model that the weights do not fit."""
    other: dict[str, tuple[int, int]]
    """(pretrained width, new width) of each hidden layer whose width differs."""


class Pretrained(NamedTuple):
    """Trained weights, and what is known about their data."""

    source: str
    """The run's folder or the file."""
    tensors: Trained
    about: Mapping[str, Any] | None = None
    """The result of ``DataSet.about`` in their run; None if they come from another library."""
    config: Config | None = None
    """The configuration of their run, if they come from its folder."""
    output_scaler: Scaler | None = None
    """Converts the outputs of a regression to the targets' units, if the last layer does not."""


def pretrained_of(config: Config, tell: Callable[[str], None]) -> Pretrained | None:
    """Read the weights that a new run starts from; None if it has none. Raises ConfigError if they cannot be read."""
    given = weights_of(config.model)
    if given is None:
        return None
    return read_pretrained(given, lambda text: tell(f"{text}. Its weights are taken all the same"))


def starting(
    config: Config, comm: Communicator, pretrained: Pretrained | None, dataset: DataSet, tell: Callable[[str], None]
) -> Load:
    """Return a function that loads pretrained weights into the run's model, identically on all ranks.

    Args:
        config: the run.
        comm: the ranks; the returned function is collective.
        pretrained: the weights; None if there are none, or the run resumes from a checkpoint.
        dataset: the run's data.
        notify: called on rank 0 with messages about layers whose weights are not loaded unchanged.
    """
    if pretrained is None:
        return lambda _: None
    given = pretrained.source

    def load(model: nn.Module) -> None:
        matcher = None if pretrained.about is None else OutputMatcher(model, pretrained.about, dataset)
        note, fresh = fill(model, given, pretrained.tensors, config.model.name, dataset.outputs, matcher)
        known = None if matcher is None else matcher.known
        notes = [note, _match_target_units(model, pretrained, dataset.scaler, fresh, known)]
        sums = comm.gather(checksum(pretrained.tensors[1].values()), "compare the weights to start from")
        if others := [rank for rank, each in enumerate(sums) if each != sums[0]]:
            raise ConfigError(
                f"model.weights: {given} holds other weights for rank(s) {others} than for rank 0; make the copies on "
                f"their machines alike"
            )
        for text in filter(None, notes) if comm.rank == 0 else ():
            tell(text)

    return load


def _match_target_units(
    model: nn.Module, pretrained: Pretrained, scaler: Scaler | None, fresh: list[str], known: Tensor | None
) -> str:
    """Make a loaded regression predict what it did, in the new run's units; return a warning if it cannot.

    Args:
        model: the network, with the weights loaded.
        pretrained: these weights.
        scaler: standardizes the new run's targets; None: they are not.
        fresh: the layers that have kept their new weights.
        known: whether each output is one of the trained network; None: all are.
    """
    if scaler is pretrained.output_scaler or (known is not None and not known.any()):
        return ""
    if (last := last_linear(model)) in fresh or (last is None and fresh):
        return ""
    if scaler is not None and pretrained.output_scaler is None:
        scale, shift = 1 / scaler.std, -scaler.mean / scaler.std
        if known is not None and known.shape == scale.shape:
            scale, shift = scale.where(known, 1.0), shift.where(known, 0.0)
        if fold(model, scale, shift):
            return ""
    advice = "" if scaler and pretrained.output_scaler else f"; set data.standardize_targets: {str(not scaler).lower()}"
    return f"{pretrained.source}: its outputs are in other units than this run's targets{advice}"


def fill(
    model: nn.Module, given: str, weights: Trained, name: str, outputs: int, matcher: OutputMatcher | None = None
) -> tuple[str, list[str]]:
    """Load weights into all layers of a new model that they fit.

    Args:
        model: the model, before methods change it.
        given: the path of the weights, for messages.
        weights: the trained tensors.
        name: the model's name in the configuration.
        outputs: number of outputs of the model for one sample.
        matcher: reorders the outputs for the new data; None: their names are unknown.

    Returns:
        A message for the user, empty if the weights fit unchanged; and the layers that keep their initial weights.

    Raises:
        ConfigError: the weights belong to a different architecture.
    """
    state, extra = model.state_dict(), weights[0]
    own, trained, merged = map(_without_extra_state, (state, *weights))
    if name in MODELS:
        trained = _for_norms(model, given, (trained, merged))
    forms = (trained, merged, _without_norms(own, merged), from_published(name, model, trained))
    matched = (matcher.match(form) if matcher else (form, "") for form in forms)
    best, note = max(
        ((_fit(own, form, outputs), note) for form, note in matched),
        key=lambda each: (_numbers(each[0].taken.values()), len(each[0].other)),
    )
    if best.other:
        listed = ", ".join(f"{layer} ({there}, here {here})" for layer, (there, here) in islice(best.other.items(), 5))
        more = f" and {len(best.other) - 5} more" if len(best.other) > 5 else ""
        raise ConfigError(
            f"model.weights: {given} has other numbers of units than this network, in {listed}{more}; a network that "
            f"was pruned keeps its size: give the same sizes in the section model, if it has such keys, or others"
        )
    if not any(len(value) != outputs for value in best.taken.values() if value.dim() > 1) and best.fresh:
        there, here = (", ".join(islice(_layers(each), 3)) for each in (trained, own))
        raise ConfigError(
            f"model.weights: {given} fits in no hidden layer of {name}: its layers are {there}, ..., and those of the "
            f"network {here}, ...; give weights of the same network"
        )
    loaded = [key for key in state if key not in own and key in extra and key.rpartition(".")[0] not in best.fresh]
    model.load_state_dict({**state, **best.taken, **{key: extra[key] for key in loaded}})
    fresh = f"all layers start from it but {', '.join(best.fresh)}, with new weights" if best.fresh else ""
    return f"{given}: {'; '.join(filter(None, (fresh, note)))}" if fresh or note else "", best.fresh


def _without_extra_state(state: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return parameters and buffers alone: what `get_extra_state` returns has no shape that must fit."""
    return {key: value for key, value in state.items() if key.rpartition(".")[2] != "_extra_state"}


def _for_norms(model: nn.Module, given: str, weights: Trained) -> dict[str, Tensor]:
    """Return the trained weights; or the merged ones, if they have norms that ``model.norm: none`` has removed.

    Raises:
        ConfigError: such a norm cannot be merged.
    """
    trained, merged = weights
    gone = {layer for layer, each in model.named_modules() if isinstance(each, nn.Identity)}
    lacking = () if _layer_norms(model.state_dict()) else _layer_norms(merged)  # mlp, say, has no placeholder for them
    if left := [layer for layer in _layers(merged) if layer in gone or layer in lacking]:
        raise ConfigError(
            f"model.weights: {given} was trained with normalisations that this network lacks, and that cannot be "
            f"merged into its layers ({left[0]}, ...); give the same model.norm as then"
        )
    return merged if gone & _layers(trained).keys() else trained


def _layer_norms(tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the layers that have a scale and a shift for each unit, and no running statistics."""
    shifted = (each for each in _layers(tensors) if f"{each}.bias" in tensors and f"{each}.running_mean" not in tensors)
    return [each for each in shifted if f"{each}.weight" in tensors and tensors[f"{each}.weight"].dim() == 1]


def _numbers(tensors: Iterable[Tensor]) -> int:
    return sum(each.numel() for each in tensors)


def _layers(tensors: Iterable[str]) -> dict[str, None]:
    """Return the names of layers, in order."""
    return dict.fromkeys(name.rpartition(".")[0] for name in tensors)


def _fit(own: Mapping[str, Tensor], given: Mapping[str, Tensor], outputs: int) -> Fit:
    """Find the layers that weights fit. A layer takes all its tensors or none, since they only work together."""
    fit = Fit({}, [], {})
    for layer in _layers(own):
        here, there = (
            {key: each for key, each in state.items() if key.rpartition(".")[0] == layer} for state in (own, given)
        )
        names = here.keys() - {f"{layer}.{COUNT}"}
        if names == there.keys() - {f"{layer}.{COUNT}"} and all(_same(here[key], there[key]) for key in names):
            for key in (key for key in there if key in here):  # a sparse tensor cannot be reshaped
                same = there[key].shape == here[key].shape
                fit.taken[key] = there[key] if same else there[key].reshape(here[key].shape)
            continue
        fit.fresh.append(layer)
        for key in (key for key in names & there.keys() if here[key].dim() > 1):
            if len(there[key]) != len(here[key]) != outputs:
                fit.other[layer] = len(there[key]), len(here[key])
    return fit


def _same(here: Tensor, there: Tensor) -> bool:
    """Return whether a tensor fits another. A linear layer in one model may be a convolution in the other."""
    linear = here.dim() == 2 or there.dim() == 2
    return here.shape == there.shape or (linear and here.flatten(1).shape == there.flatten(1).shape)


# --- where weights come from -----------------------------------------------------------------------------


def read_pretrained(given: str, edited: Callable[[str], None] = lambda _: None) -> Pretrained:
    """Read pretrained weights. Raises ConfigError if there are none.

    Args:
        given: a run's folder or a file.
        on_code_change: called with a message if the code of the run's custom model has changed since training.
    """
    check_weights(given)
    return _of_run(given, edited) if Path(given).is_dir() else _of_file(given)


def _of_run(given: str, edited: Callable[[str], None]) -> Pretrained:
    """Return the final weights of a run."""
    try:
        ended = read(Path(given), edited)
    except RunError as error:
        raise ConfigError(f"model.weights: {error}") from error
    trained = ended.model.state_dict()
    merged = merge_batch_norms(ended.model, ended.example).state_dict()
    scaler = ended.scaler if _take_scaler(trained) and _take_scaler(merged) else None  # more exact than the buffers
    return Pretrained(given, (trained, merged), ended.data, ended.config, scaler)


def _take_scaler(tensors: dict[str, Tensor]) -> Scaler | None:
    """Remove and return the buffers by which :func:`structlearn.rescale.rescale` converts outputs, if there are any."""
    if "answer_scale" not in tensors:
        return None
    return Scaler(tensors.pop("answer_shift").double(), tensors.pop("answer_scale").double())


def _of_file(given: str) -> Pretrained:
    """Return the weights in a file."""
    from safetensors import SafetensorError, safe_open

    try:
        with safe_open(given, "pt") as file:
            tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118  not a dict
            about = file.metadata() or {}
    except (SafetensorError, OSError) as error:
        raise ConfigError(f"model.weights: {given} cannot be read ({error}); make the file again") from None
    tensors = from_flat_state(tensors, about)
    scaler = _take_scaler(tensors)
    trained = unmerged(tensors, described(about[BATCH_NORMS])) if BATCH_NORMS in about else tensors
    data = json.loads(about[METADATA])["data"] if METADATA in about else None
    return Pretrained(given, (trained, tensors), data, None, scaler)


def _without_norms(own: Iterable[str], merged: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the weights for a model without the BatchNorms that ScaLa had added.

    ScaLa puts a layer and its BatchNorm into an nn.Sequential, in which the layer is named 0.
    """
    found = {key: f"{key.rpartition('.')[0]}.0.{key.rpartition('.')[2]}" for key in own}
    return {
        key: merged[key if key in merged else inner] for key, inner in found.items() if {key, inner} & merged.keys()
    }


def describe(merged: Mapping[str, Merged]) -> str:
    """Return what is needed to undo :func:`structlearn.merge.merge_batch_norms`, as text for a file's metadata."""
    return json.dumps(
        {
            name: {**each._asdict(), "numbers": base64.b64encode(each.numbers.float().numpy().tobytes()).decode()}
            for name, each in merged.items()
        }
    )


def described(text: str) -> dict[str, Merged]:
    """Parse the result of :func:`encode_merged_norms`."""

    def read(each: dict[str, Any]) -> Merged:
        numbers = np.frombuffer(base64.b64decode(each["numbers"]), np.float32).reshape(4, -1)
        return Merged(**{**each, "numbers": torch.from_numpy(numbers.copy())})

    return {name: read(each) for name, each in json.loads(text).items()}
