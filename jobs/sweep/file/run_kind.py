"""The interface between a sweep and its two kinds of runs: our own trainings, and the runs of a user's script."""

from collections.abc import Hashable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Final, Literal, NamedTuple, Protocol

from structlearn.arguments.selected_epoch import Rule
from structlearn.arguments.stored_json import to_json
from structlearn.hpc.config.identity import hash_identity
from structlearn.jobs.sweep.file.halving_rule import Halving
from structlearn.jobs.sweep.file.resources import Resources

EXPLICIT_NULL: Final = object()
"""A chosen value that sets its key to null, as a variant can. None keeps the file's own value, as in a grid."""


class Variant(NamedTuple):
    """The name of an entry of `sweep.variants`, its position among them, and a run's stage if the sweep tunes."""

    name: Annotated[str, "name"]
    position: Annotated[int, "position"]
    stage: Annotated[Literal["", "tuning", "final", "replaced"], "stage"] = ""
    """`tuning` for a trial, `final` for a run that tables show, and `replaced` for one that has left them."""

    def to_dict(self) -> dict[str, Any]:
        """Return what the sweep's files store."""
        return {key: value for key, value in to_json(self).items() if value != "" or key == "name"}


DEFAULT_MONITOR: Final = "default"
"""The monitor in the rule of a configured run that names none. An empty one leaves the run the monitor that it has."""


class Training(NamedTuple):
    """What decides a run's weights, and how its result is taken from its record.

    Attributes:
        key: a hash of its identity and its number of ranks, without metrics and monitor.
        rule: what selects its result.
        steering: for each part of the training that follows the monitor, the score that it follows.
        metrics: those that the sweep's file asks for, as a user would write them.
        recorded: those that the run records. It keeps the ones that it was first submitted with.
        beginning: a hash of all but its length, if longer runs can resume from it.
        length: its epochs, steps or tokens then.
    """

    key: Annotated[str, "key"]
    rule: Annotated[Rule, "rule"]
    steering: Annotated[Mapping[str, str], "steering"] = {}
    metrics: Annotated[Sequence[Any], "metrics"] = []
    recorded: Annotated[Sequence[Any], "recorded"] = []
    beginning: Annotated[str, "beginning"] = ""
    length: Annotated[float, "length"] = 0

    @property
    def view(self) -> tuple[Rule, list[Any]]:
        """What rows must agree in to share a run."""
        return self.rule, list(self.metrics)


class Run(Protocol):
    """One run of a sweep."""

    @property
    def id(self) -> str:
        """The name of its folder: for a new run, a hash of its identity and its number of ranks."""

    @property
    def training(self) -> Training:
        """What it is looked up by."""

    @property
    def label(self) -> str:
        """Its values of the keys that vary, such as "lr=0.1 seed=2"."""

    @property
    def shown(self) -> Mapping[str, Any]:
        """The values that its label shows, by dotted key."""

    @property
    def variant(self) -> Variant | None:
        """The run's variant, if the sweep has any."""

    @property
    def config(self) -> Any:
        """What its config.yaml holds."""

    @property
    def resources(self) -> Resources:
        """What its job asks for."""

    @property
    def epochs(self) -> int:
        """The planned number of epochs; 0 if it is not known."""

    @property
    def launcher(self) -> str:
        """The `launcher` of a script; empty for our own ranks."""

    @property
    def survives_lost_ranks(self) -> bool:
        """Whether the other ranks are to continue when one dies."""

    @property
    def logger_names(self) -> list[str]:
        """The names of its `loggers`."""

    def identity(self) -> dict[str, Any]:
        """Return the values that decide its result, by dotted key."""

    def dotted_values(self) -> dict[str, Any]:
        """Return all its values by dotted key, with the defaults. Names are spelled as in the file."""

    def code_names(self) -> tuple[str, ...]:
        """Return the names by which it refers to the user's modules, scripts and settings files."""

    def with_resources(self, resources: Resources) -> Run:
        """Return a copy with other resources, but as many ranks."""

    def in_folder(self, identifier: str, training: Training) -> Run:
        """Return a copy in another folder of the sweep, which records and selects as `training` says."""

    def describe(self) -> str:
        """Return what ``--dry-run`` shows below its label; may be empty."""

    def freeze(self) -> None:
        """Create its folder with everything that its job needs. Raises RunError."""


def all_dotted_values(values: Mapping[Any, Any], prefix: str = "") -> dict[str, Any]:
    """Return nested values by dotted key. A list is there both whole and by its items."""
    found: dict[str, Any] = {}
    for key, value in values.items():
        if isinstance(value, Mapping) and value:
            found |= all_dotted_values(value, f"{prefix}{key}.")
            continue
        found[f"{prefix}{key}"] = value
        if isinstance(value, list | tuple):
            found |= all_dotted_values(dict(enumerate(value)), f"{prefix}{key}.")
    return found


def hash_run(identity: Mapping[str, Any], ranks: int) -> str:
    """Return the id of a new run in a sweep."""
    return hash_identity({**identity, "ranks": ranks})


def variant_name(run: Run) -> str:
    """Return the name of a run's variant; empty if it has none."""
    return run.variant.name if run.variant else ""


def typed_key(values: Any) -> Hashable:
    """Return a cache key for nested values. It tells apart what only compares equal: 1 and true, or 042 and '042'."""
    if isinstance(values, Mapping):
        return dict, *((typed_key(key), typed_key(value)) for key, value in values.items())
    if isinstance(values, list | tuple):
        return type(values), *map(typed_key, values)
    return type(values), repr(values)  # type: ignore[return-value]  # classes are hashable


class RunKind[RunT: Run](Protocol):
    """How the keys of a sweep file, other than `sweep` and `resources`, become runs. Methods raise ConfigError."""

    def load_values(self, path: Path, overrides: Sequence[str]) -> tuple[Path | None, dict[str, Any]]:
        """Return (the sweep's folder if it is given, the values of the file with its overrides)."""

    def spell_keys(
        self, parts: Sequence[Mapping[str, Any]], rules: Sequence[Mapping[str, Any]], values: Mapping[str, Any]
    ) -> list[dict[str, Any]]:
        """Return the parts (grid, zip, random search), then the rules of `exclude`, with one spelling for each key."""

    def build_run(
        self,
        values: Mapping[str, Any],
        chosen: Mapping[str, Any],
        label: str,
        resources: Resources,
        defaults: int,
    ) -> RunT:
        """Return the run with the `chosen` values (None: the file's own), under a numbered set of defaults."""

    def check_duplicate(self, run: RunT, earlier: RunT) -> None:
        """Raise ConfigError if a run has the id of an earlier one, but the user means another run."""

    def defaults_version(self, runs: Sequence[RunT], requested: int) -> int | None:
        """Return the set of defaults that the sweep's folder stores for these runs; None if they have none."""

    def apply_halving(self, rule: Halving, runs: Sequence[RunT]) -> tuple[Halving, Sequence[RunT]]:
        """Check that the runs can be compared; return the rule with its metric, and the runs under that rule."""

    def loss_columns(self, runs: Sequence[RunT]) -> dict[str, str] | None:
        """Return the loss by which halving compares each run, by id; None if all have comparable `valid_loss`."""

    def warnings(self, runs: Sequence[RunT]) -> list[str]:
        """Return each reason why runs may not do what the file says."""

    def source_checksums(self, runs: Sequence[RunT]) -> dict[str, str]:
        """Return a checksum of each module or script that the runs name, without what these import."""
