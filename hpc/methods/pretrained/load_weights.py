"""Load pretrained weights (``model.weights``) from another run or from a file into a new model."""

import base64
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from structlearn.folding.batch_norm_merging import MergedBatchNorm, merge_batch_norms, unmerge_batch_norms
from structlearn.folding.output_rescaling import find_last_linear, fold_into_last_layer
from structlearn.hpc.comm.communicator import Communicator, find_differing_ranks
from structlearn.hpc.config.checks.pretrained_checks import check_pretrained_weights
from structlearn.hpc.config.model_differences import WIDTH_KEYS, find_model_differences, find_omitted_options
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.model import CustomModel
from structlearn.hpc.data.dataset import DataSet
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.files.safetensors_state import read_safetensors
from structlearn.hpc.methods.build_model import pretrained_path
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.methods.pretrained.other_architecture import check_same_norms, find_lost_hidden_layers
from structlearn.hpc.methods.pretrained.output_matching import OutputMatcher
from structlearn.hpc.methods.torch_state import state_checksum
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.migrations.data_description import upgrade_description
from structlearn.models import MODELS
from structlearn.models.layer_matching import LayerMatching
from structlearn.models.torchvision_weights import COUNT, from_published
from structlearn.rebuild.transformers_models import is_transformers_model
from structlearn.torch_utils.state_tree import without_unstorable_metadata

METADATA_KEY: Final = "structlearn"
"""Metadata key in each export format: JSON with what is needed to use the model (pt2: with the suffix .json)."""
RECONFIGURED_KEY: Final = "structlearn.reconfigured"
"""Marks a file whose weights fit only the configuration of transformers that was written with it."""
BATCH_NORMS_KEY: Final = "structlearn.batch_norms"
"""Metadata key for merged BatchNorms in a weights file (see :func:`encode_merged_norms`)."""
_PEFT_LAYERS: Final = re.compile(r"\.(base_layer|original_module|modules_to_save\.\w+)(?=\.)")
_ADDED_NORM_EPS: Final = 1e-5
"""The default of torch, which the BatchNorms of ScaLa have."""
_MAX_LISTED: Final = 8
WeightLoader = Callable[[nn.Module], bool | None]
"""Loads weights into a new network, and returns whether all its outputs are now trained ones; None: not known."""
WeightVariants = tuple[dict[str, Tensor], dict[str, Tensor]]
"""A model's weights in two forms: as trained, and with BatchNorms merged as in an export."""


class WeightFit(NamedTuple):
    """How pretrained weights fit into a model."""

    taken: dict[str, Tensor]
    """Tensors that fit, by their names in the network."""
    fresh: list[str]
    """Layers of the model that the weights do not fit."""
    other: dict[str, tuple[int, int]]
    """(pretrained width, new width) of each hidden layer whose width differs."""


class PretrainedWeights(NamedTuple):
    """Trained weights, and what is known about their data."""

    source: str
    """The run's folder or the file."""
    tensors: WeightVariants
    about: Mapping[str, Any] | None = None
    """The result of ``DataSet.about`` in their run; None if they come from another library."""
    config: Config | None = None
    """The configuration of their run, if they come from its folder."""
    output_scaler: TargetScaler | None = None
    """Converts the outputs of a regression to the targets' units, if the last layer does not."""
    stream: Mapping[str, Any] | None = None
    """Where their run has ended in its stream, if they come from its folder."""
    model: Mapping[str, Any] | None = None
    """The section ``model`` of their run; None if they come from another library."""
    changes: tuple[str, ...] = ()
    """How their model differs from the one that their run has scored, as in ``FinishedRun``."""


def read_configured_weights(config: Config, notify: Callable[[str], None]) -> PretrainedWeights | None:
    """Read the weights that a new run starts from; None if it has none. Raises ConfigError if they cannot be read."""
    given = pretrained_path(config.model)
    if given is None:
        return None
    return read_pretrained(given, lambda text: notify(f"{text}. Its weights are taken all the same"))


def make_weight_loader(
    config: Config,
    comm: Communicator,
    pretrained: PretrainedWeights | None,
    dataset: DataSet,
    notify: Callable[[str], None],
    warn: Callable[[str], None],
) -> WeightLoader:
    """Return a function that loads pretrained weights into the run's model, identically on all ranks.

    Args:
        config: the run.
        comm: the ranks; the returned function is collective.
        pretrained: the weights; None if there are none, or the run resumes from a checkpoint.
        dataset: the run's data.
        notify: called on rank 0 with messages about layers whose weights are not loaded unchanged.
        warn: called on rank 0 with what shows that the weights come from another model.
    """
    if pretrained is None:
        return lambda _: None
    given = pretrained.source
    if pretrained.model and (omitted := find_omitted_options(pretrained.model, config.model)):
        raise ConfigError(
            f"model.weights: {given} was trained with {', '.join(omitted)}, which this run leaves out; give the same "
            f"or, if another model is meant, another value"
        )
    warn_on_rank_0 = warn if comm.rank == 0 else lambda _: None

    def load(model: nn.Module) -> bool | None:
        is_numbered = dataset.example_batch is not None and dataset.task in {
            "sequence",
            "custom",
        }  # by a tokenizer, say
        matcher = None if pretrained.about is None or is_numbered else OutputMatcher(model, pretrained.about, dataset)
        lost: list[str] = []
        try:
            note, fresh = load_matching_layers(
                model, given, pretrained.tensors, config.model.name, dataset.outputs, matcher, lost.append
            )
        except ConfigError:
            _warn_of_other_keys(config, pretrained, warn_on_rank_0)
            raise
        # Where all shapes fit, other widths are those of a pruned model, or another way to write the same.
        # Of a custom model's options, only pruning is known to outdate the widths.
        was_pruned = pretrained.config is not None and pretrained.config.pruning.removes_units
        knows_widths = was_pruned or not isinstance(config.model, CustomModel)
        _warn_of_other_keys(config, pretrained, warn_on_rank_0, WIDTH_KEYS if knows_widths and not fresh + lost else ())
        for text in lost:
            warn_on_rank_0(text)
        if not note and any(map(is_transformers_model, model.modules())):  # it may have reported new weights
            note = f"model.weights: loaded all layers from {given}"
        known = None if matcher is None else matcher.known
        notes = [note, _match_target_units(model, pretrained, dataset.scaler, fresh, known)]
        notes += [f"model.weights: the model from {given} {change}" for change in pretrained.changes]
        others = find_differing_ranks(
            comm, state_checksum(pretrained.tensors[1].values()), "compare the weights to start from"
        )
        if others:
            raise ConfigError(
                f"model.weights: {given} holds other weights for rank(s) {others} than for rank 0; make the copies on "
                f"their machines alike"
            )
        for text in filter(None, notes) if comm.rank == 0 else ():
            notify(text)
        if fresh or notes[1]:
            return False
        return None if known is None else bool(known.all())

    return load


def _warn_of_other_keys(
    config: Config, pretrained: PretrainedWeights, warn: Callable[[str], None], ignored: tuple[str, ...] = ()
) -> None:
    if pretrained.model and (differences := find_model_differences(pretrained.model, config.model, ignored)):
        warn(
            f"model.weights: {pretrained.source} was trained with {', '.join(differences)}; unless another model is "
            f"meant, give this run the same"
        )


def _match_target_units(
    model: nn.Module, pretrained: PretrainedWeights, scaler: TargetScaler | None, fresh: list[str], known: Tensor | None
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
    if (last := find_last_linear(model)) in fresh or (last is None and fresh):
        return ""
    if scaler is not None and pretrained.output_scaler is None:
        scale, shift = 1 / scaler.std, -scaler.mean / scaler.std
        if known is not None and known.shape == scale.shape:
            scale, shift = scale.where(known, 1.0), shift.where(known, 0.0)
        if fold_into_last_layer(model, scale, shift):
            return ""
    advice = "" if scaler and pretrained.output_scaler else f"; set data.standardize_targets: {str(not scaler).lower()}"
    return f"{pretrained.source}: its outputs are in other units than this run's targets{advice}"


def load_matching_layers(
    model: nn.Module,
    given: str,
    weights: WeightVariants,
    name: str,
    outputs: int,
    matcher: OutputMatcher | None = None,
    warn: Callable[[str], None] = lambda _: None,
) -> tuple[str, list[str]]:
    """Load weights into all layers of a new model that they fit.

    Args:
        model: the model, before methods change it.
        given: the path of the weights, for messages.
        weights: the trained tensors.
        name: the model's name in the configuration.
        outputs: number of outputs of the model for one sample.
        matcher: reorders the outputs for the new data; None: their names are unknown.
        warn: called with the tied tensors that differ in the weights.

    Returns:
        A message for the user, empty if the weights fit unchanged; and the layers that keep their initial weights.

    Raises:
        ConfigError: the weights belong to a different architecture.
    """
    matching = LayerMatching(model, weights[0])
    saved_names = {matching.name(key): key for variant in weights for key in variant}
    weights = matching.rename(weights[0]), matching.rename(weights[1])
    state, extra = without_unstorable_metadata(model.state_dict()), weights[0]
    current, trained, merged = map(_without_extra_state, (state, *weights))
    merged = _merge_added_norms(current, merged)
    if name in MODELS:
        trained = _weights_for_norms(model, given, (trained, merged))
    forms = [  # each with the tensors that it has renamed
        (trained, trained),
        (merged, merged),
        (without_added_norms(current, merged), merged),
        (from_published(name, model, trained), trained),
        (_wrapped_weights(model, current, trained), trained),
    ]
    matched = (matcher.match(form) if matcher else (form, "") for form, _ in forms)
    best, note, index = max(
        ((_match_layers(current, form, outputs), note, index) for index, (form, note) in enumerate(matched)),
        key=lambda each: (_count_values(each[0].taken.values()), len(each[0].other)),
    )
    if best.other:
        listed = ", ".join(f"{layer} ({there}, here {here})" for layer, (there, here) in islice(best.other.items(), 5))
        more = f" and {len(best.other) - 5} more" if len(best.other) > 5 else ""
        raise ConfigError(
            f"model.weights: {given} has other numbers of units than this network, in {listed}{more}; a network that "
            f"was pruned keeps its size: give the same sizes in the section model, if it has such keys, or others"
        )
    if not any(len(value) != outputs for value in best.taken.values() if value.dim() > 1) and best.fresh:
        there, here = (", ".join(islice(_layer_names(each), 3)) for each in (trained, current))
        raise ConfigError(
            f"model.weights: {given} fits in no hidden layer of {name}: its layers are {there}, ..., and those of the "
            f"network {here}, ...; give weights of the same network"
        )
    form, original = forms[index]
    check_same_norms(given, current, trained | form)
    unused, taken = _find_unused_tensors(current, form, original), {key: form[key] for key in best.taken}
    if hidden := find_lost_hidden_layers(current, original, taken, unused, outputs):
        raise ConfigError(
            f"model.weights: {given} has hidden layers that this model lacks ({saved_names[hidden[0]]}, ...); give "
            f"the model the same depth or, to take only some layers, load them in your own function"
        )
    left = ""
    if unused:
        more = f" and {len(unused) - _MAX_LISTED} more" if len(unused) > _MAX_LISTED else ""
        left = f"this model does not use {', '.join(saved_names[key] for key in unused[:_MAX_LISTED])}{more}"
    for *replaced, last in _find_untied_tensors(model, taken):
        warn(
            f"model.weights: {', '.join(replaced)} and {last} are tied in this model, but differ in {given}; they "
            f"start from its {last}"
        )
    loaded = [key for key in state if key not in current and key in extra and key.rpartition(".")[0] not in best.fresh]
    model.load_state_dict({**state, **best.taken, **{key: extra[key] for key in loaded}})
    fresh = f"all layers start from it but {', '.join(best.fresh)}, with new weights" if best.fresh else ""
    remarks = "; ".join(filter(None, (fresh, note, left)))
    return f"{given}: {remarks}" if remarks else "", best.fresh


def _find_unused_tensors(
    current: Iterable[str], form: Mapping[str, Tensor], original: Mapping[str, Tensor]
) -> list[str]:
    """Return the names of the `original` tensors whose layers, as `form` has renamed them, the model lacks."""
    layers = _layer_names(current)
    placed = {id(tensor) for key, tensor in form.items() if key.rpartition(".")[0] in layers}
    used = _layer_names(key for key, tensor in original.items() if id(tensor) in placed)
    return [key for key in original if key.rpartition(".")[0] not in used and key.rpartition(".")[2] != COUNT]


def _find_untied_tensors(model: nn.Module, loaded: Mapping[str, Tensor]) -> Iterator[list[str]]:
    """Yield the names of each parameter that gets different tensors, in the order in which they are loaded."""
    names: dict[int, list[str]] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        if name in loaded:
            names.setdefault(id(parameter), []).append(name)
    for first, *others in names.values():
        if not all(torch.equal(loaded[first], loaded[name]) for name in others):
            yield [first, *others]


def _wrapped_weights(
    model: nn.Module, current: Mapping[str, Tensor], trained: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    """Return the weights of a model of transformers by their names in a wrapper, whose export has only that model.

    Layers that peft has wrapped get the merged weights, and their adapters start again. There are no weights for
    adapters that were initialized from the weights that these would replace, such as DoRA and PiSSA.
    """
    if any("lora_magnitude" in key or (".lora_B." in key and tensor.any()) for key, tensor in current.items()):
        return {}
    path = next((name for name, module in model.named_modules() if is_transformers_model(module)), "")
    names = {key: _PEFT_LAYERS.sub("", key.removeprefix(f"{path}.")) for key in current}
    return {key: trained[inner] for key, inner in names.items() if inner in trained}


def _without_extra_state(state: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return parameters and buffers alone: what `get_extra_state` returns has no shape that must fit."""
    return {key: value for key, value in state.items() if key.rpartition(".")[2] != "_extra_state"}


def _weights_for_norms(model: nn.Module, given: str, weights: WeightVariants) -> dict[str, Tensor]:
    """Return the trained weights; or the merged ones, if they have norms that ``model.norm: none`` has removed.

    Raises:
        ConfigError: such a norm cannot be merged.
    """
    trained, merged = weights
    gone = {layer for layer, each in model.named_modules() if isinstance(each, nn.Identity)}
    lacking = () if _layer_norms(model.state_dict()) else _layer_norms(merged)  # mlp, say, has no placeholder for them
    if left := [layer for layer in _layer_names(merged) if layer in gone or layer in lacking]:
        raise ConfigError(
            f"model.weights: {given} was trained with normalisations that this network lacks, and that cannot be "
            f"merged into its layers ({left[0]}, ...); give the same model.norm as then"
        )
    return merged if gone & _layer_names(trained).keys() else trained


def _layer_norms(tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the layers that have a scale and a shift for each unit, and no running statistics."""
    shifted = (
        each for each in _layer_names(tensors) if f"{each}.bias" in tensors and f"{each}.running_mean" not in tensors
    )
    return [each for each in shifted if f"{each}.weight" in tensors and tensors[f"{each}.weight"].dim() == 1]


def _count_values(tensors: Iterable[Tensor]) -> int:
    return sum(each.numel() for each in tensors)


def _layer_names(tensors: Iterable[str]) -> dict[str, None]:
    """Return the names of layers, in order."""
    return dict.fromkeys(name.rpartition(".")[0] for name in tensors)


def _match_layers(current: Mapping[str, Tensor], given: Mapping[str, Tensor], outputs: int) -> WeightFit:
    """Find the layers that weights fit. A layer takes all its tensors or none, since they only work together."""
    fit = WeightFit({}, [], {})
    for layer in _layer_names(current):
        here, there = (
            {key: each for key, each in state.items() if key.rpartition(".")[0] == layer} for state in (current, given)
        )
        names = here.keys() - {f"{layer}.{COUNT}"}
        if names == there.keys() - {f"{layer}.{COUNT}"} and all(_shapes_match(here[key], there[key]) for key in names):
            for key in (key for key in there if key in here):  # a sparse tensor cannot be reshaped
                same = there[key].shape == here[key].shape
                fit.taken[key] = there[key] if same else there[key].reshape(here[key].shape)
            continue
        fit.fresh.append(layer)
        for key in (key for key in names & there.keys() if min(here[key].dim(), there[key].dim()) > 1):
            if len(there[key]) != len(here[key]) != outputs:
                fit.other[layer] = len(there[key]), len(here[key])
    return fit


def _shapes_match(here: Tensor, there: Tensor) -> bool:
    """Return whether a tensor fits another. A linear layer in one model may be a convolution in the other."""
    linear = min(here.dim(), there.dim()) == 2
    return here.shape == there.shape or (linear and here.flatten(1).shape == there.flatten(1).shape)


# --- where weights come from -----------------------------------------------------------------------------


def read_pretrained(given: str, on_code_change: Callable[[str], None] = lambda _: None) -> PretrainedWeights:
    """Read pretrained weights. Raises ConfigError if there are none.

    Args:
        given: a run's folder or a file.
        on_code_change: called with a message if the code of the run's custom model has changed since training.
    """
    check_pretrained_weights(given)
    return _read_run_weights(given, on_code_change) if Path(given).is_dir() else _read_file_weights(given)


def _read_run_weights(given: str, on_code_change: Callable[[str], None]) -> PretrainedWeights:
    """Return the final weights of a run."""
    try:
        finished = load_finished_run(Path(given), on_code_change)
    except RunError as error:
        raise ConfigError(f"model.weights: {error}") from error
    trained = without_unstorable_metadata(finished.model.state_dict())
    is_custom_task = finished.config.task is not None
    if isinstance(finished.example, Tensor) and (not is_custom_task or finished.config.model.name in MODELS):
        merge_batch_norms(finished.model, finished.example)
    merged = without_unstorable_metadata(finished.model.state_dict())
    is_standardized = is_custom_task or (_take_scaler(trained) and _take_scaler(merged))
    scaler = finished.scaler if is_standardized else None  # more exact than the buffers
    section = asdict(finished.config.model)
    return PretrainedWeights(
        given, (trained, merged), finished.data, finished.config, scaler, finished.stream, section, finished.changes
    )


def _take_scaler(tensors: dict[str, Tensor]) -> TargetScaler | None:
    """Remove and return the buffers by which ``rescale_outputs`` converts outputs, if there are any."""
    if "answer_scale" not in tensors:
        return None
    return TargetScaler(tensors.pop("answer_shift").double(), tensors.pop("answer_scale").double())


def _read_file_weights(given: str) -> PretrainedWeights:
    """Return the weights in a file."""
    from safetensors import SafetensorError

    try:
        tensors, about = read_safetensors(given)
    except (SafetensorError, OSError) as error:
        raise ConfigError(f"model.weights: {given} cannot be read ({error}); make the file again") from None
    if RECONFIGURED_KEY in about:
        raise ConfigError(
            f"model.weights: {given} has layers that were renumbered or rescaled for its own config.json; give the "
            f"run's folder, or build the model by from_pretrained"
        )
    scaler = _take_scaler(tensors)
    trained = (
        unmerge_batch_norms(tensors, decode_merged_norms(about[BATCH_NORMS_KEY]))
        if BATCH_NORMS_KEY in about
        else tensors
    )
    exported = json.loads(about.get(METADATA_KEY, "{}"))
    data = upgrade_description(exported["data"]) if "data" in exported else None
    return PretrainedWeights(given, (trained, tensors), data, None, scaler, model=exported.get("model"))


def _merge_added_norms(current: Mapping[str, Tensor], tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Merge the BatchNorms that ScaLa had added into their layers. An export that keeps a model's names has them."""
    merged = dict(tensors)
    for layer in _layer_names(current):
        weight, bias, norm = f"{layer}.0.weight", f"{layer}.0.bias", f"{layer}.1"
        if f"{layer}.weight" not in current or not {weight, bias, f"{norm}.running_var"} <= merged.keys():
            continue
        scale, shift, mean, variance = (
            merged.pop(f"{norm}.{name}") for name in ("weight", "bias", "running_mean", "running_var")
        )
        merged.pop(f"{norm}.{COUNT}", None)
        factor = scale * torch.rsqrt(variance + _ADDED_NORM_EPS)
        merged[weight] = merged[weight] * factor.view(-1, *[1] * (merged[weight].dim() - 1))
        merged[bias] = (merged[bias] - mean) * factor + shift
    return merged


def without_added_norms(current: Iterable[str], merged: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the weights for a model without the BatchNorms that ScaLa had added.

    ScaLa puts a layer and its BatchNorm into an nn.Sequential, in which the layer is named 0.
    """
    found = {key: f"{key.rpartition('.')[0]}.0.{key.rpartition('.')[2]}" for key in current}
    return {
        key: merged[key if key in merged else inner] for key, inner in found.items() if {key, inner} & merged.keys()
    }


def encode_merged_norms(merged: Mapping[str, MergedBatchNorm]) -> str:
    """Return what is needed to undo :func:`merge_batch_norms`, as text for a file's metadata."""
    return json.dumps(
        {
            name: {**each._asdict(), "numbers": base64.b64encode(each.numbers.float().numpy().tobytes()).decode()}
            for name, each in merged.items()
        }
    )


def decode_merged_norms(text: str) -> dict[str, MergedBatchNorm]:
    """Parse the result of :func:`encode_merged_norms`."""

    def read(each: dict[str, Any]) -> MergedBatchNorm:
        numbers = np.frombuffer(base64.b64decode(each["numbers"]), np.float32).reshape(4, -1)
        return MergedBatchNorm(**{**each, "numbers": torch.from_numpy(numbers.copy())})

    return {name: read(each) for name, each in json.loads(text).items()}
