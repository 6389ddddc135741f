"""An ensemble of finished runs: whether they fit together, the samples that all have held out, and its scores.

Its members are the runs that the user lists, or the seeds of one setting of a sweep.

Each seed has its own split, and so its own normalization and its own encoding of a table. Every member therefore reads
the samples itself. Members are loaded one after the other, and only the sum of their predictions is kept.
"""

import hashlib
import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from os import PathLike
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from structlearn.arguments.user_paths import expand_user_path
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import run_identity
from structlearn.hpc.config.sections.metrics import MetricConfig
from structlearn.hpc.data.dataset import PartName, TensorSamples, split_of
from structlearn.hpc.data.image_preprocessing import sample_shape
from structlearn.hpc.data.sample_history import SampleRole, sample_keys
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.run_folder import CONFIG_FILE, SWEEP_DIR, has_finished, is_resumable
from structlearn.hpc.runtime.console import format_count, print_notice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.trained.output_mean import OutputMean
from structlearn.hpc.trained.scored_splits import ScoredSplit, splits_to_score, task_of_outputs
from structlearn.hpc.trained.trained_model import TrainedModel
from structlearn.tasks.target_kinds import TARGET_KINDS

RunFolders = Path | str | Iterable[Path | str]
"""The folder of a run or of a sweep, or those of several runs."""


class Setting(NamedTuple):
    """The runs of a sweep that differ only in their seed."""

    label: str
    """The values in which it differs from the other settings; empty if there are none."""
    runs: list[Path]
    """Ordered by seed."""

    def members(self) -> list[Path]:
        """Return the runs that are done. Raises ConfigError if they are fewer than two."""
        done = [run for run in self.runs if has_finished(run)]
        if len(done) < 2:
            raise ConfigError(
                f"{self.runs[0]}: its setting has finished {len(done)} of {format_count(len(self.runs), 'seed')}, "
                f"but an ensemble needs two or more; raise sweep.seeds, or see structlearn status"
            )
        if left_out := [run.name for run in self.runs if run not in done]:
            print_notice(f"not done, and left out of the ensemble: {', '.join(left_out)}")
        with_model = [run for run in done if is_resumable(run)]
        if 2 <= len(with_model) < len(done):  # the winner's trial may have dropped its model
            left_out = [run.name for run in done if run not in with_model]
            print_notice(f"without a model, and left out of the ensemble: {', '.join(left_out)}")
            return with_model
        return done


def find_members(given: RunFolders) -> list[Path]:
    """Return the members for a list of runs, a sweep of one setting, or a run of a sweep.

    Raises:
        ConfigError: there are fewer than two, one is listed twice, or the sweep has several settings.
    """
    if isinstance(given, str | PathLike):
        return _setting_of(expand_user_path(given)).members()
    members = [expand_user_path(each) for each in given]
    if len(members) < 2:
        raise ConfigError(f"an ensemble needs two or more runs, got {len(members)}; give one run without a list")
    resolved = [each.resolve() for each in members]
    if twice := [each for each, path in zip(members, resolved, strict=True) if resolved.count(path) > 1]:
        raise ConfigError(f"{twice[0]}: it is listed twice; name each member of the ensemble once")
    return members


def _setting_of(folder: Path) -> Setting:
    if (folder / CONFIG_FILE).exists():
        run = folder.resolve() if folder.name in {"", ".."} else folder
        if not _is_sweep(run.parent):
            raise ConfigError(f"{folder}: this run is not part of a sweep; name the other members, with --with RUN_DIR")
        return next(each for each in group_seeds(run.parent) if run in each.runs)
    first, *others = group_seeds(folder)
    if others:
        raise ConfigError(
            f"{folder}: the sweep has {1 + len(others):,} settings, but an ensemble is of the seeds of one; give any "
            f"run of that setting, such as {first.runs[0]} for {first.label}"
        )
    return first


def _is_sweep(folder: Path) -> bool:
    return (folder / SWEEP_DIR).is_dir()


def group_seeds(sweep: Path) -> list[Setting]:
    """Return the settings of a sweep's folder. Raises ConfigError if it has no runs that structlearn trains."""
    groups: dict[str, list[tuple[int, Path]]] = {}
    if _is_sweep(sweep):
        for path in sorted(sweep.glob(f"*/{CONFIG_FILE}")):
            if (config := load_frozen_config(path.parent)) is not None:
                values = {key: value for key, value in run_identity(config).items() if key != "seed"}
                groups.setdefault(json.dumps(values, sort_keys=True), []).append((config.seed, path.parent))
    if not groups:
        raise ConfigError(f"{sweep}: holds no run and no sweep; give the run_dir of a sweep file that was submitted")
    settings: list[dict[str, Any]] = [json.loads(each) for each in sorted(groups)]
    keys = sorted({key for each in settings for key in each if any(each[key] != one.get(key) for one in settings)})
    return [
        Setting(
            " ".join(f"{key}={values.get(key, 'default')}" for key in keys), [run for _, run in sorted(groups[text])]
        )
        for text, values in zip(sorted(groups), settings, strict=True)
    ]


@dataclass
class SharedSamples:
    """The samples of each split that all members have there, and that none was trained on.

    Attributes:
        data: keys of the section `data` that differ from the runs'.
        positions: for each split that has such samples, their indices in the data.
        test_indices: the indices of the shared test samples among those of the first member.
        carry: whether all members carry their state along a text. That changes the order of the samples, so if one
            does not, none does.
    """

    data: Mapping[str, Any] | None
    positions: dict[PartName, Indices]
    test_indices: Indices
    carry: bool
    _digests: dict[PartName, bytes] = field(default_factory=dict)

    def splits_of(self, network: TrainedModel) -> list[ScoredSplit]:
        """Return them as a member reads them. Raises ConfigError if an earlier member has read other samples."""
        splits = splits_to_score(network, self.data, quiet=True)
        splits = [each.at(self.positions[each.name]) for each in splits if each.name in self.positions]
        for split in splits:
            if self._digests.setdefault(split.name, digest := _sample_digest(split)) != digest:
                raise ConfigError(
                    f"{network.run_dir}: its {split.name} samples are not those of the members before it: the data "
                    f"differ, or depend on the seed; give samples that do not, to evaluate with --data or to predict"
                )
        return splits if self.carry else [replace(split, config=split.config.without_carry()) for split in splits]


class Ensemble:
    """Finished runs whose predictions are averaged.

    Args:
        members: their folders; they are not modified.
        size: one of the `pruning.sizes` of each; None: the last.
    """

    def __init__(self, members: Sequence[Path], size: float | str | None = None) -> None:
        self._members, self._size = members, size

    def load_each(self) -> Iterator[TrainedModel]:
        """Yield the members. Raises ConfigError if one does not fit the first."""
        first: dict[str, Any] = {}
        for run_dir in self._members:
            network = TrainedModel(run_dir, size=self._size)
            if network.output_kind not in TARGET_KINDS:
                raise ConfigError(
                    f"{run_dir}: it has a custom task or loss, whose outputs need not be predictions that can be "
                    f"averaged; an ensemble takes runs whose data.task is one of {', '.join(TARGET_KINDS)}"
                )
            interface = _interface(network)
            first = first or interface
            for what, value in interface.items():
                if value != first[what]:
                    raise ConfigError(
                        f"{run_dir} does not fit {self._members[0]}: they differ in their {what} "
                        f"({_first_difference(value, first[what])}); an ensemble takes runs that agree in this"
                    )
            yield network

    def shared_samples(self, data: Mapping[str, Any] | None, names: Collection[PartName]) -> SharedSamples:
        """Find the samples of these splits and their test sets that may be scored, and say if any are left out.

        Raises:
            ConfigError: there are none.
        """
        first: dict[PartName, Indices] = {}
        shared: dict[PartName, Indices] = {}
        carry = True
        for number, network in enumerate(self.load_each()):
            splits = [each for each in splits_to_score(network, data, quiet=number > 0) if split_of(each.name) in names]
            unseen = {each.name: each.positions[~_trained_on(each)] for each in splits}
            carry = carry and all(split.config.carries_state for split in splits)
            if not number:
                first, shared = {each.name: each.positions for each in splits}, unseen
            shared = {name: ours[np.isin(ours, unseen.get(name, ()))] for name, ours in shared.items()}
        if not any(map(len, shared.values())):
            raise ConfigError(
                f"no {' or '.join(names)} sample is held out by all {len(self._members):,} members, since each seed "
                f"splits the data in its own way; give new samples (to evaluate: --data PATH), or train on data with "
                f"a test part of their own"
            )
        for name, positions in shared.items():
            if len(positions) < len(first[name]):
                print_notice(
                    f"the ensemble takes {len(positions):,} of {len(first[name]):,} {name} samples; the "
                    f"others were trained on by a member, or are in another part of its split"
                )
        test_indices = np.flatnonzero(np.isin(first.get("test", ()), shared.get("test", ())))
        return SharedSamples(data, {name: each for name, each in shared.items() if len(each)}, test_indices, carry)


def score_ensemble(
    members: Sequence[Path],
    data: Mapping[str, Any] | None = None,
    size: float | str | None = None,
    metrics: Sequence[MetricConfig] = (),
) -> dict[str, Any]:
    """Return the scores of the members' mean prediction and, on the same samples, `members` and `members_mean`."""
    ensemble, scores = Ensemble(members, size), list[dict[str, Any]]()
    shared = ensemble.shared_samples(data, ("valid", "test"))
    with ExitStack() as stack:
        means = {name: stack.enter_context(OutputMean()) for name in shared.positions}
        for network in ensemble.load_each():
            network.add_metrics(metrics)
            splits = shared.splits_of(network)
            task = task_of_outputs(splits[0].task())
            scores.append({})
            for split in splits:
                with means[split.name].adding(network, carry_state=split.config.carries_state) as model:
                    scores[-1] |= split.score(model, task)
        found: dict[str, Any] = {}
        for split in splits:
            found |= split.score(means[split.name].replay(network), task)
    found = {key: value for key, value in found.items() if all(key in each for each in scores)}  # metrics may differ
    return found | {
        "members": [{"run_dir": str(run), **each} for run, each in zip(members, scores, strict=True)],
        "members_mean": {key: _mean([each[key] for each in scores]) for key in found},
    }


def _mean(values: Sequence[float | None]) -> float | None:
    """Return the mean; None if a value is. Equal counts stay integers."""
    known = [each for each in values if each is not None]
    return None if len(known) < len(values) else known[0] if len(set(known)) == 1 else fmean(known)


def _interface(network: TrainedModel) -> dict[str, Any]:
    """Return what all members must agree in, by its name in messages."""
    about = network.about
    is_table, is_tree = bool(about.get("encoding")), network.finished.batch is not None
    return {
        "task": network.output_kind,
        "targets" if network.output_kind == "regression" else "classes": list(about["labels"]),
        # A category that only some seeds have trained on changes the encoded inputs, but not the table's columns.
        "columns": [each["name"] for each in about["encoding"]] if is_table else list(about.get("input_names", ())),
        "input shape": None if is_table or is_tree else sample_shape(about),
        "loss": network.config.loss,
    }


def _first_difference(ours: Any, theirs: Any) -> str:
    if isinstance(ours, list):
        for number, pair in enumerate(zip(ours, theirs, strict=False), 1):
            if pair[0] != pair[1]:
                return f"number {number} is {pair[0]!r} against {pair[1]!r}"
        return f"{len(ours):,} against {len(theirs):,}"
    return f"{'the default' if ours is None else ours} against {'the default' if theirs is None else theirs}"


def _trained_on(split: ScoredSplit) -> np.ndarray[Any, np.dtype[np.bool_]]:
    """Return a mask of the samples that the member was trained on; of held-out ones, before its run began."""
    history = split.network.history
    if split.is_held_out:  # the history has no roles for a named test set, which lacks such samples
        roles = np.zeros(len(split.positions)) if history is None or split.test_set else history.roles[split.positions]
        return np.equal(roles, SampleRole.TRAIN)
    if history is not None and not history.identifies_samples:
        keys = sample_keys(split.samples)  # many inputs are equal, so only their order shows the run's own data
        if len(keys) == history.count and 2 * int((keys == history.keys[: history.count]).sum()) > len(keys):
            return np.equal(history.roles[: history.count], SampleRole.TRAIN)
    return split.trained_mask()


def _sample_digest(split: ScoredSplit) -> bytes:
    """Return a checksum of a split's inputs. Those of a table depend on the seed, so its targets stand for them."""
    samples, about = split.samples, split.network.about
    if about.get("encoding") and isinstance(samples, TensorSamples):
        rows = about["split"].get("samples") if split.is_held_out else len(samples)
        return hashlib.blake2b(str(rows).encode() + samples.targets[:].float().numpy().tobytes()).digest()
    return hashlib.blake2b(sample_keys(samples).tobytes()).digest()
