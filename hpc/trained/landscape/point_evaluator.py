"""Load the models and samples of a landscape, and evaluate the loss at a point of it."""

import hashlib
import math
import os
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import torch
from torch import Tensor, nn

from structlearn import landscape
from structlearn.folding.output_rescaling import fold_into_last_layer
from structlearn.hpc import data
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.data.dataset import PartName, fingerprints_match
from structlearn.hpc.data.image_preprocessing import STEPS_KEY
from structlearn.hpc.data.loading.batch_loader import Batch
from structlearn.hpc.files.checkpoints.snapshot import view_state
from structlearn.hpc.runtime.console import format_bytes, print_notice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.task.evaluation import evaluate_model
from structlearn.hpc.trained.landscape.request import LandscapeRequest
from structlearn.hpc.trained.landscape.result_file import LandscapeResult, Point
from structlearn.hpc.trained.trained_model import TrainedModel
from structlearn.landscape.loss_surface import batches_on_device, drop_small_batches, move_to_point
from structlearn.landscape.slices import detached_tensors
from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms
from structlearn.torch_utils.restore_state import preserve_weights, seed_generators
from structlearn.torch_utils.seeding import make_generator
from structlearn.torch_utils.state_tree import without_unstorable_metadata
from structlearn.training import plain

_MATCHING_DATA_KEYS: Final = ("task", "input_shape", "outputs", "labels", "columns", STEPS_KEY)
"""Dataset metadata on which all runs must agree."""


class InterruptedPointError(Exception):
    """A stop was requested while a point was measured."""


class PointEvaluator:
    """A slice through the models of runs, in plain layers as exported, with the first run's data and loss.

    Args:
        request: the runs and options.
        device: this rank's device.
        comm: the ranks; nothing here is collective.

    Attributes:
        slice: the slice.
        bend: the trainer of a curved path; None for other kinds.
        batches: the samples that each loss is computed on.
        result: the result, with no point measured yet.

    Raises:
        ConfigError: the runs do not fit each other, or there are no such samples.
        RunError: a run has not ended, or its data have changed.
    """

    def __init__(self, request: LandscapeRequest, device: torch.device, comm: Communicator) -> None:
        options, self._comm = request.options(), comm
        self._names = request.runs
        self._first, *others = runs = [TrainedModel(Path(run), device) for run in request.runs]
        for run in runs:
            run.remove_regularizers("landscape", quiet=comm.rank != 0)
        self._objective, *_ = [run.tensor_task("landscape") for run in runs]
        for name, other in zip(request.runs[1:], others, strict=True):
            self._check_data(name, other)
        digests = [_state_digest(run.model) for run in runs]
        networks = [self._plain_model(run) for run in runs]
        self.bend: landscape.Bend | None = None
        try:
            if request.bend:
                training = {"steps": options["bend_steps"], "lr": options["bend_lr"], "seed": options["seed"]}
                self.bend = landscape.Bend(networks[0], networks[1], self._objective.loss, **training)
                self.slice = self.bend.path
            elif others:
                self.slice = landscape.line(*networks) if len(others) == 1 else landscape.plane(*networks)
            else:
                self.slice = landscape.random_plane(networks[0], options["seed"])
        except ValueError as error:
            raise ConfigError(f"{', '.join(request.runs)}: {error}") from None
        self.slice.keep_eval[:] = self._first.keep_eval  # the loaded networks are wholly in evaluation mode
        dataset = self._first.original_data(f"put the data of {request.runs[0]} back")
        self._dataset, self._seed = dataset, options.get("seed", 0)
        self.batches = self._select_batches(request.part, request.samples)
        self._calibration: list[Batch] = []
        if options["statistics"] == "anew" and tracking_batch_norms(networks[0]):
            trained_on = self.batches if request.part == "train" else self._select_batches("train", request.samples)
            self._calibration = drop_small_batches(trained_on)
        losses = [self._first_batch_loss(network) for network in networks]
        for name, network, loss in zip(request.runs[1:], networks[1:], losses[1:], strict=True):
            self._check_code(name, network, loss)
        axes = [axis.tolist() for axis in self.slice.axes(options["points"], options["margin"])]
        samples = sum(len(targets) for _, targets in self.batches)
        inputs = {"weights": digests, "data": self._first.fingerprint, "loss": losses}
        self.result = LandscapeResult(options, inputs, list(request.runs), samples, axes, list(self.slice.marks))

    def score(self, point: Point, stop: StopRequest) -> tuple[float, float]:
        """Return loss and accuracy at a point. Raises InterruptedPointError between batches if a stop is requested."""
        move_to_point(self.slice, point, self._iter_until_stop(stop, self._calibration) if self._calibration else None)
        found = evaluate_model(
            self.slice.network, self._iter_until_stop(stop, self.batches), self._objective, SingleProcess(), "a point"
        )
        return found.loss, found.accuracy

    def training_batches(self, step: int) -> Iterator[Batch]:
        """Return training batches from a step on, with the first run's batch size and augmentation."""
        return self._first.loader(self._dataset, self._first.config.data, self._seed).training_batches(step)

    def _iter_until_stop(self, stop: StopRequest, batches: Iterable[Batch]) -> Iterator[Batch]:
        for batch in batches_on_device(batches, self.slice.network):
            if stop.requested:
                raise InterruptedPointError
            yield batch

    def _plain_model(self, run: TrainedModel) -> nn.Module:
        """Return a run's model in plain layers; regression outputs are converted to the first run's scale."""
        network = plain(run.model)
        network.eval()
        ours, theirs = self._first.scaler, run.scaler
        if ours is not None and theirs is not None and ours.to_dict() != theirs.to_dict():
            fold_into_last_layer(network.cpu(), theirs.std / ours.std, (theirs.mean - ours.mean) / ours.std)
        return network.to(run.device)

    def _check_data(self, name: str, other: TrainedModel) -> None:
        """Raise ConfigError if another run's model has different inputs or outputs."""
        is_scaled_alike = all(other.about[key] == self._first.about[key] for key in ("mean", "std"))
        settings = ("standardize_targets",) if is_scaled_alike else ("normalize", "standardize_targets")
        ours, theirs = (
            {key: run.about.get(key) for key in _MATCHING_DATA_KEYS}
            | {f"data.{key}": getattr(run.config.data, key, None) for key in settings}
            for run in (self._first, other)
        )
        for key, value in ours.items():
            if value != theirs[key]:
                raise ConfigError(
                    f"--with: {name} does not fit {self._names[0]}: {key} is {theirs[key]!s:.60} there and "
                    f"{value!s:.60} here; take runs of one network on the same data"
                )
        if not fingerprints_match(other.fingerprint, self._first.fingerprint) and self._comm.rank == 0:
            print_notice(
                f"{name} has other samples or another split (each seed has its own); all points are "
                f"measured on those of {self._names[0]}, scaled as there"
            )

    def _check_code(self, name: str, other: nn.Module, loss: float) -> None:
        """Raise ConfigError if another run's weights give a different loss in the first run's model."""
        with preserve_weights(self.slice.network):
            theirs = detached_tensors(other)
            for key, values in detached_tensors(self.slice.network).items():
                values.copy_(theirs[key])
            found = self._first_batch_loss(self.slice.network)
        if not math.isclose(found, loss, rel_tol=1e-5, abs_tol=1e-9):
            raise ConfigError(
                f"--with: {name} does not fit {self._names[0]}: its weights have the same shapes, but give the loss "
                f"{loss:.6g} in its own network and {found:.6g} in the other; take runs with the same section model"
            )

    def _first_batch_loss(self, network: nn.Module) -> float:
        """Return a network's loss on the first batch."""
        seed_generators(network, 0)
        return evaluate_model(
            network, batches_on_device(self.batches[:1], network), self._objective, SingleProcess(), "a batch"
        ).loss

    def _select_batches(self, part: PartName, most: int) -> list[Batch]:
        """Return batches of a subset of a split, chosen by the run's seed; on the device if they fit."""
        config, device = self._first.config, self._first.device
        samples = self._dataset.parts()[part]
        if not len(samples):
            raise ConfigError(f"--part: got {part}, but {self._names[0]} has no such samples; give --part train")
        samples = data.limit_evaluation_samples(
            replace(self._dataset, test=samples, split=None), config.data, most, config.seed
        ).test
        if not getattr(config.data, "carry", False):  # files are sorted by class, which BatchNorm must not see
            samples = samples.select(
                torch.from_numpy(make_generator(config.seed, "landscape", 3).permutation(len(samples)))
            )
        each = math.prod(self._dataset.input_shape) * getattr(torch, self._dataset.input_type).itemsize
        size, room = each * len(samples), _physical_memory() // 4 // self._comm.local_size
        fits = device.type == "cuda" and size <= torch.cuda.mem_get_info(device)[0] // 4
        if not fits and size > room:
            raise ConfigError(
                f"--samples: {len(samples):,} samples take {format_bytes(size)}, but a rank has room for "
                f"{format_bytes(room)}; give {room // each:,} at most"
            )
        keep = partial(Tensor.to, device=device if fits else "cpu", copy=True)
        return [(keep(x), keep(y)) for x, y in self._first.batches(samples, config.data, self._first.scaler)]


def _physical_memory() -> int:
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def _state_digest(network: nn.Module) -> str:
    """Return a checksum of a network's state. Take it before folding, which rounds differently on each device."""
    digest = hashlib.blake2b(digest_size=8)
    for values in without_unstorable_metadata(network.state_dict()).values():
        for _, array in view_state(values).arrays:
            digest.update(array.data)
    return digest.hexdigest()
