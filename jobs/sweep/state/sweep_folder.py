"""The folder of a sweep: its list of runs, its submission log and its lock.

## Sweep folder

| file | content |
|---|---|
| `ID/` | the [folder of a run](#run-folder), named by the ID that `status` shows |
| `sweep/runs.json` | under `runs`, an entry for each run, by id; under `searches`, the files that its search has |
| `sweep/files/` | each submitted file as `HASH.json`: its `values`, and the `directory` of its relative paths |
| `sweep/submissions.jsonl` | a line for each submission |
| `sweep/defaults.json` | its first `defaults_version`, and defaults of `evaluation.samples` and `sweep.test_seed` |
| `sweep/code/` | copies of your code: `index.json` names each run's snapshot, and `SNAPSHOT.json` lists its `copies` |
| `sweep/code/outputs.jsonl` | the files of your project that runs have written |
| `sweep/outdated/TIME/ID/` | the folder of a run that has started over, for `submit --outdated` or for a model |
| `sweep/harmless.json` | for each file, the groups of checksums that `submit --harmless` has declared one version |
| `sweep/code.json` | from versions up to 0.2: a checksum of each custom module or script |
| `sweep/evaluated.json` | the metrics that `evaluate` has added |
| `sweep/halving.json` | the halving rule, and the runs' scores at its rungs |
| `sweep/search.json` | with `sampler: tpe`, the settings so far and their results |
| `sweep/tuning.json` | with `tune`, the [trials and the winner](#tuning) of each search |
| `sweep/former_tuning.json` | takes its place once no search is left, and keeps their scores for a later `tune` |
| `sweep/waiting.json` | exists while runs wait: the seeds of winners, longer runs, or what a full queue has refused |
| `sweep/published.json` | the [published values](#published-values) |
| `sweep/ladder.json` | the `length_keys` and `size_keys` that its files vary, by which tables compare like with like |
| `sweep/halted` | exists while the whole sweep is cancelled: no run is promoted, drawn or chosen as a winner |
| `sweep/reserve` | room that a job frees on a full disk, so that it can note why it ends; safe to delete |
| `sweep/disk-full` | takes the reserve's place, with the error, until a job or `retry` finds room again |
| `tensorboard/` | with that logger, a link to each run's event files, named by its label |
| `sweep/logs/` | the output of the jobs, and submitit's files |

An entry of `runs.json` has:

| key | content |
|---|---|
| `label`, `variant` | its row: the text that `status` shows, and any variant's `name`, `position` and `stage` |
| `values` | the values that the label shows, with tuned and inherited ones, by dotted key |
| `shared_with` | if further rows show the run: the `variant`, `label` and `values` of each |
| `resources` | what its job asks for |
| `file` | the hash of the last file that has wanted it |
| `training` | the `key` of what changes its weights, its `rule`, what its monitor is `steering`, the `metrics` that \
the file asks for, and those that are `recorded`; its `length`, and a hash of any `beginning` that it can share |
| `obsolete` | true if the submitted file no longer needs it |

Versions up to 0.4 wrote only `label`, `variant`, `resources` and `obsolete`.

A line of `submissions.jsonl` has:
"""

import contextlib
import json
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple, Self

from structlearn.arguments.stored_json import from_json, to_json
from structlearn.hpc.locks.atomic_write import append_line, write_atomically
from structlearn.hpc.locks.fence import write_fence
from structlearn.hpc.locks.lease import Lease
from structlearn.hpc.run_folder import LOCK_FILE, SWEEP_DIR, VARIANT_FILE
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.path_checks import is_existing_folder, path_exists
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.run_kind import Run, Training, Variant
from structlearn.migrations.runs_json import upgrade_run_entry
from structlearn.migrations.submissions_log import upgrade_submissions

METADATA_DIR: Final = SWEEP_DIR
RUNS_FILE: Final = "runs.json"
SUBMISSIONS_FILE: Final = "submissions.jsonl"
JOB_LOGS_DIR: Final = "logs"
LOCK_TIMEOUT_S: Final = 120.0
"""Seconds to wait for another command's submission. Submitting thousands of runs takes seconds."""


class Row(NamedTuple):
    """A run's place in the tables. `values` are those of the label; None if they are not known."""

    label: str
    variant: Variant | None
    values: Mapping[str, Any] | None

    @property
    def name(self) -> str:
        """The name of its variant; empty if it has none."""
        return self.variant.name if self.variant else ""


@dataclass(frozen=True)
class PlannedRun:
    """A run of a sweep, as listed in the sweep's folder. The module's docstring describes its fields."""

    id: str
    label: str
    resources: Resources
    variant: Variant | None = None
    obsolete: bool = False
    values: Mapping[str, Any] | None = field(default=None, hash=False)
    shared_with: tuple[Row, ...] = field(default=(), hash=False)
    file: str = ""
    training: Training | None = field(default=None, hash=False)

    @classmethod
    def of(cls, run: Run, file: str = "") -> PlannedRun:
        """Return the entry of a run of the sweep's file."""
        return cls(run.id, run.label, run.resources, run.variant, values=run.shown, file=file, training=run.training)

    @property
    def rows(self) -> tuple[Row, ...]:
        """The rows that show it."""
        return Row(self.label, self.variant, self.values), *self.shared_with

    @property
    def names(self) -> list[str]:
        """The names of these rows' variants."""
        return [row.name for row in self.rows]

    def with_rows(self, rows: Iterable[Row]) -> Self:
        """Return a copy with the first of these rows for each variant, in the order of the variants."""
        by_name: dict[str, Row] = {}
        for row in rows:
            by_name.setdefault(row.name, row)
        first, *others = sorted(by_name.values(), key=lambda row: row.variant.position if row.variant else 0)
        return replace(self, label=first.label, variant=first.variant, values=first.values, shared_with=tuple(others))

    def without_rows(self, names: Collection[str]) -> Self:
        """Return a copy that these variants no longer show. With its last row it becomes obsolete."""
        if rows := [row for row in self.rows if row.name not in names]:
            return self.with_rows(rows)
        variant = self.variant if self.is_trial else (self.variant or Variant("", 0))._replace(stage="replaced")
        return replace(self, variant=variant, shared_with=(), obsolete=True)

    @property
    def is_trial(self) -> bool:
        """Whether it tries values for a variant's `tune`."""
        return self.variant is not None and self.variant.stage == "tuning"


@dataclass(frozen=True)
class Submission:
    """Jobs that were submitted together.

    Attributes:
        time: Unix time of the submission.
        cluster: the cluster's name.
        jobs: maps each job's name in the scheduler to the ids of its runs, in order.
        origin: the code and environment that submitted them.
        sweep_dir: the sweep's folder at that time. The jobs train there, and not in a copy or after a move.
        file: the hash of the file that has wanted its first run; empty if a job has taken runs by itself.
    """

    time: Annotated[float, "time"]
    cluster: Annotated[str, "cluster"]
    jobs: Annotated[dict[str, list[str]], "jobs"]
    origin: Annotated[dict[str, Any], "origin"] = field(default_factory=dict)
    sweep_dir: Annotated[str, "sweep_dir"] = ""
    file: Annotated[str, "file"] = ""


class SweepFolder:
    """A sweep's folder. Several commands may use it at the same time.

    Args:
        path: the folder; `run_dir` of the sweep file.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.metadata = path / METADATA_DIR
        self.halving_file, self.halted_file = self.metadata / "halving.json", self.metadata / "halted"
        self.search_file = self.metadata / "search.json"
        self.tuning_file = self.metadata / "tuning.json"
        self.former_tuning_file = self.metadata / "former_tuning.json"
        self.stored_files = self.metadata / "files"
        self.waiting_file = self.metadata / "waiting.json"

    @classmethod
    def existing(cls, path: Path) -> SweepFolder:
        """Return the folder of a submitted sweep. Raises ConfigError if there is none."""
        folder = cls(path)
        if path_exists(folder.metadata / RUNS_FILE):
            return folder
        if path_exists(folder.stored_files) or path_exists(folder.metadata / SUBMISSIONS_FILE):
            raise ConfigError(_describe_lost_file(folder.metadata / RUNS_FILE))
        raise ConfigError(f"{path}: contains no sweep; give the run_dir of a sweep file that was submitted")

    @property
    def search_files(self) -> list[Path]:
        """The files in which its search may keep its state."""
        return [self.halving_file, self.search_file, self.tuning_file]

    def _present_searches(self) -> list[str]:
        return [file.name for file in self.search_files if path_exists(file)]

    def _noted_searches(self) -> list[str]:
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):  # `runs` reports a damaged list
            return list(json.loads((self.metadata / RUNS_FILE).read_bytes())["searches"])
        return []

    def note_searches(self) -> None:
        """Let the list name the files that the search has now, so that the loss of one is seen."""
        if self._noted_searches() != self._present_searches():
            self.save_runs(self.runs(), touched=())

    def describe_lost_search(self) -> str:
        """Return which file of its search is gone, and what to do; nothing if none is."""
        lost = sorted(set(self._noted_searches()).difference(self._present_searches()))
        return _describe_lost_file(self.metadata / lost[0]) if lost else ""

    @property
    def logs(self) -> Path:
        """The folder for the output of jobs."""
        return self.metadata / JOB_LOGS_DIR

    @property
    def is_halted(self) -> bool:
        """Whether the whole sweep is cancelled, so that no job takes or creates further runs."""
        return path_exists(self.halted_file)

    def is_at(self, path: str) -> bool:
        """Return whether an absolute path leads to this folder."""
        try:
            return path == str(self.path.absolute()) or self.path.samefile(path)
        except OSError:
            return False

    def run_dir(self, identifier: str) -> Path:
        """The folder of a run."""
        return self.path / identifier

    @contextlib.contextmanager
    def locked(self, patience_s: float | None = None, give_up: Callable[[], bool] = lambda: False) -> Iterator[None]:
        """Hold the sweep's lock. Only one command submits at a time, so that no run is submitted twice.

        Waiting ends after `patience_s`, or as soon as `give_up` returns True.

        Raises:
            RunError: another command does not release the lock in time, or took it while this one was suspended.
        """
        patience_s = patience_s or LOCK_TIMEOUT_S
        self.metadata.mkdir(parents=True, exist_ok=True)
        with Lease(self.metadata / LOCK_FILE) as lease:
            until = time.monotonic() + patience_s
            while not lease.acquire(min(1.0, patience_s)):
                if time.monotonic() < until and not give_up():
                    continue
                raise RunError(
                    f"{self.path}: another structlearn command has been submitting this sweep for more than "
                    f"{patience_s:.0f} s; wait for it, or end it"
                )
            with write_fence(lambda: self._check_lease(lease)):
                yield

    def _check_lease(self, lease: Lease) -> None:
        if not lease.is_still_held():
            raise RunError(
                f"{self.path}: another structlearn command has taken this sweep while this one was suspended or cut "
                f"off; run this one again, which submits only what is missing"
            )

    def runs(self) -> dict[str, PlannedRun]:
        """Return all runs by id, in their order.

        Raises:
            ConfigError: the list is damaged.
        """
        path = self.metadata / RUNS_FILE
        try:
            entries = json.loads(path.read_text(encoding="utf-8"))["runs"]
            return {key: _read_entry(key, upgrade_run_entry(entry)) for key, entry in entries.items()}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise ConfigError(
                f"{path}: cannot be read ({error}); submit the sweep again with this file moved away: runs that are "
                f"done stay done"
            ) from None

    def add_runs(self, runs: Sequence[Run], file: str = "") -> None:
        """List or update runs, which the stored `file` wants."""
        listed, _ = list_runs(self.runs(), runs, file=file)
        self.save_runs(listed, touched=listed)

    def save_runs(self, listed: Mapping[str, PlannedRun], touched: Iterable[str]) -> None:
        """Write the list, and let the folders of the `touched` runs name their rows."""
        self.logs.mkdir(parents=True, exist_ok=True)
        # The list comes last, so that whoever repeats this after a kill finds the same changes.
        for identifier in touched:
            self._save_variant(listed[identifier])
        ordered = sorted(listed.values(), key=lambda run: run.variant.position if run.variant else math.inf)
        entries = {run.id: _write_entry(run) for run in ordered}
        searches = {"searches": names} if (names := self._present_searches()) else {}
        write_atomically(self.metadata / RUNS_FILE, json.dumps({"runs": entries} | searches, default=str) + "\n")

    def replace_unlisted_runs(self, is_unwanted: Callable[[str], bool], names: Collection[str]) -> None:
        """If the list is gone, take the unwanted results of these variants out of the tables."""
        if path_exists(self.metadata / RUNS_FILE):
            return
        for file in self.path.glob(f"*/{VARIANT_FILE}"):
            with contextlib.suppress(ValueError, TypeError):  # tables cannot read it either
                variant = from_json(Variant, json.loads(file.read_bytes()))
                if is_unwanted(file.parent.name) and variant.name in names and variant.stage != "tuning":
                    write_atomically(file, json.dumps(variant._replace(stage="replaced").to_dict()) + "\n")

    def remove_runs(self, identifiers: Collection[str]) -> None:
        """Take runs off the list. Their folders stay."""
        self.save_runs({key: run for key, run in self.runs().items() if key not in identifiers}, touched=())

    def has_removed(self, identifier: str) -> bool:
        """Return whether a run's folder is gone, as after ``submit --outdated`` or a purge. `submit` creates it."""
        return not path_exists(self.run_dir(identifier)) and is_existing_folder(self.metadata)

    def _save_variant(self, run: PlannedRun) -> None:
        """Note a run's variant in its own folder, which loggers and reports read, and which may be copied alone."""
        path = self.run_dir(run.id) / VARIANT_FILE
        if run.variant is None:
            path.unlink(missing_ok=True)
            return
        shared = {"shared_with": list(map(_write_row, run.shared_with))} if run.shared_with else {}
        text = json.dumps(run.variant.to_dict() | shared, default=str) + "\n"
        with contextlib.suppress(OSError):
            if path.read_bytes() == text.encode():
                return
        if not run.obsolete or is_existing_folder(path.parent):
            path.parent.mkdir(exist_ok=True)
            write_atomically(path, text, durable=False)

    def submissions(self) -> list[Submission]:
        """Return all submissions, oldest first. Those from before a move or a copy have no jobs here.

        A line truncated by a crash is skipped.
        """
        try:
            lines = (self.metadata / SUBMISSIONS_FILE).read_text(encoding="utf-8").splitlines()
        except OSError:
            return []
        entries, found = [], []
        for line in lines:
            with contextlib.suppress(ValueError, TypeError):
                entries.append(dict(json.loads(line)))
        for entry in upgrade_submissions(entries, self.logs, str(self.path.absolute())):
            with contextlib.suppress(TypeError):
                found.append(from_json(Submission, entry))
        elsewhere = {path for path in {submission.sweep_dir for submission in found} if not self.is_at(path)}
        return [replace(each, jobs={}) if each.sweep_dir in elsewhere else each for each in found]

    def append_submission(self, submission: Submission) -> None:
        """Append a submission to the log, and sync it to disk."""
        placed = replace(submission, sweep_dir=str(self.path.absolute()))
        append_line(self.metadata / SUBMISSIONS_FILE, json.dumps(to_json(placed)))


def _describe_lost_file(file: Path) -> str:
    return f"{file} is gone; submit the sweep's file again, which rebuilds it from the runs that are left"


def _read_row(entry: Mapping[str, Any]) -> Row:
    variant = from_json(Variant, entry["variant"]) if "variant" in entry else None
    return Row(entry["label"], variant, entry["values"])


@cache
def _read_resources(text: str) -> Resources:
    """Validate each distinct set of resources once. Thousands of runs have the same."""
    return Resources(**json.loads(text))


def _read_entry(identifier: str, entry: Mapping[str, Any]) -> PlannedRun:
    label, variant, values = _read_row(entry)
    return PlannedRun(
        identifier,
        label,
        _read_resources(json.dumps(entry["resources"])),
        variant,
        obsolete=entry["obsolete"],
        values=values,
        shared_with=tuple(map(_read_row, entry["shared_with"])),
        file=entry.get("file", ""),
        training=from_json(Training, entry["training"]) if "training" in entry else None,
    )


def _write_row(row: Row) -> dict[str, Any]:
    entry = {"label": row.label, "variant": row.variant.to_dict() if row.variant else None, "values": row.values}
    return {key: value for key, value in entry.items() if value is not None}


def _write_entry(run: PlannedRun) -> dict[str, Any]:
    optional = {
        "shared_with": list(map(_write_row, run.shared_with)),
        "file": run.file,
        "training": run.training and to_json(run.training),
        "obsolete": run.obsolete,
    }
    entry = _write_row(run.rows[0]) | {"resources": vars(run.resources)}
    return entry | {key: value for key, value in optional.items() if value}


class _Move(NamedTuple):
    """A row that a run has had, and the row that takes its place. Their variant may be the same."""

    run: str
    old: Row
    new: Row

    @property
    def fixes_key(self) -> bool:
        """Whether another variant takes the run, with a fixed value for a key that the old one has varied."""
        fixed_keys = set(self.old.values or ()).difference(self.new.values or (), ["seed"])
        return self.old.name != self.new.name and bool(fixed_keys)


def list_runs(
    earlier: Mapping[str, PlannedRun],
    runs: Iterable[Run],
    kept_names: Collection[str] = (),
    file: str = "",
    unselected_names: Collection[str] = (),
) -> tuple[dict[str, PlannedRun], set[str]]:
    """Return a list with further runs or rows, and the old names of the variants that these rename.

    A run that comes without one of its variants and with another moves there. If that renames the variant, the seeds
    and points that do not come now follow, unless the new name stands for only one value of a key that they vary,
    or for only one of the forms that edits have given the variant.

    Args:
        earlier: the list so far.
        runs: the further runs.
        kept_names: the variants that keep all their rows.
        file: the hash of the file that wants the runs.
        unselected_names: the file's variants with runs that ``--only`` leaves out.
    """
    added: dict[str, PlannedRun] = {}
    for run in runs:
        entry = PlannedRun.of(run, file)
        added[run.id] = added[run.id].with_rows([*added[run.id].rows, *entry.rows]) if run.id in added else entry
    current = {row.name: row.variant for entry in added.values() for row in entry.rows if row.variant}
    moves = [move for key in added if key in earlier for move in _find_moves(earlier[key], added[key], kept_names)]
    renamed = _find_renames(moves, {*current, *unselected_names})
    narrowed = {move.old.name for move in moves if move.fixes_key} | (_edited_names(earlier) if renamed else set())
    followed = {old: current[new] for old, new in renamed.items() if old not in narrowed}
    passed: dict[str, dict[str, Variant]] = {}
    for move in moves:
        if move.old.name not in followed:
            passed.setdefault(move.run, {})[move.old.name] = current[move.new.name]
    listed = {key: _follow_variants(entry, current | followed | passed.get(key, {})) for key, entry in earlier.items()}
    for key, entry in added.items():
        before = listed.get(key)
        if entry.variant and before and before.variant and not before.obsolete and before.names != entry.names:
            listed[key] = entry.with_rows([*entry.rows, *before.rows])
        else:
            listed[key] = entry
    return listed, set(renamed)


def _edited_names(listed: Mapping[str, PlannedRun]) -> set[str]:
    """Return the variants that have several runs at one seed and point, because their values were edited."""
    rows = (row for run in listed.values() if not run.obsolete for row in run.rows)
    plain = (row for row in rows if row.variant and not row.variant.stage and row.values is not None)
    places = Counter((row.name, json.dumps(row.values, sort_keys=True, default=str)) for row in plain)
    return {name for (name, _), count in places.items() if count > 1}


def _find_moves(before: PlannedRun, now: PlannedRun, kept_names: Collection[str]) -> list[_Move]:
    if before.obsolete or not (before.variant and now.variant):
        return []
    staying = [(old, new) for old in before.rows for new in now.rows if old.name == new.name]
    gone = [row for row in before.rows if row.name not in now.names and row.name not in kept_names]
    come = [row for row in now.rows if row.name not in before.names]
    return [_Move(now.id, old, new) for old, new in (*staying, *zip(gone, come, strict=False))]


def _find_renames(moves: Sequence[_Move], names_in_file: Collection[str]) -> dict[str, str]:
    """Return the new name of each variant that moves as a whole.

    Its old name must have left the file, or have passed to another variant, as in a swap. Outside a study, which drops
    the rows that its file does not give, the variant must also be neither divided nor merged.
    """
    pairs = {(move.old.name, move.new.name) for move in moves}
    taken_over = {new for old, new in pairs if old != new}
    successors, predecessors = Counter(old for old, _ in pairs), Counter(new for _, new in pairs)
    renames = {}
    for _, old, new in moves:
        if old.name in names_in_file and (old.name not in taken_over or old.name == new.name):
            continue
        is_in_study = any(row.variant and row.variant.stage for row in (old, new))
        if is_in_study or successors[old.name] == predecessors[new.name] == 1:
            renames[old.name] = new.name
    return renames


def _follow_variants(run: PlannedRun, variants: Mapping[str, Variant]) -> PlannedRun:
    """Give a run's rows the names and positions that their variants have now."""
    rows = list(run.rows)
    for index, row in enumerate(rows):
        if row.variant and (now := variants.get(row.name)):
            label = now.name + row.label.removeprefix(row.name)
            rows[index] = Row(label, now._replace(stage=row.variant.stage), row.values)
    return run if tuple(rows) == run.rows else run.with_rows(rows)


def resolve_run_id(known: Collection[str], run: str) -> str:
    """Return the run id that starts with `run`. Raises ConfigError unless exactly one does."""
    names = [name for name in known if name.startswith(run)]
    if len(names) == 1:
        return names[0]
    few = f"; it is a prefix of {len(names)} ids: {', '.join(names[:3])}" if names else ""
    raise ConfigError(f"{run}: no run of this sweep has this id{few}; structlearn status lists their ids")
