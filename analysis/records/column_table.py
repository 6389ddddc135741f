"""The numbers that tables and figures show of a run: each one's heading, unit and direction, and whose value it is.

Readers ask this table, and keep no lists of their own. An entry is all that a new column of /epochs needs in
`analysis`; ``hpc/files/record_layout.py`` has the steps. A run's metrics and a script's logged values are not here,
because each record declares its own.
"""

from enum import Enum, auto
from typing import Final, Literal, NamedTuple

Unit = Literal["loss", "fraction", "number", "count", "amount", "bytes", "s", "ms", "per second"]
"""A `fraction` is shown in percent. A `count` is written out, while a paper scales an `amount` by k, M or G."""


class Role(Enum):
    """Which of a run's values stands for the run, in `Records.runs`."""

    COST = auto()
    """A total from the run's start. The run has that of its last row, whichever epoch it has selected."""
    MODEL = auto()
    """A property of the model. The run has that of its selected epoch."""
    EVALUATION = auto()
    """A score, named `valid_NAME` or `test_NAME`. The run has that of its last evaluation up to its selected epoch."""
    TRAINING = auto()
    """A score on the epoch's training batches. The run has that of its last row."""
    RANKS = auto()
    """A score of the ranks' own last models, which a comparison adds from `Records.ranks`."""
    STRENGTH = auto()
    """An `auto` strength, or a term beside the loss. It has only a curve, and only frames with such a run have it."""
    SPEED = auto()
    """A speed of the run or of its model, which belongs to no epoch."""


class Column(NamedTuple):
    """A number of `Records.epochs` or `Records.runs`.

    Attributes:
        heading: Its name in a table, without the unit.
        role: Which value stands for a run.
        unit: How it is written. Times and rates depend on the device, and so get a note if devices differ.
        direction: Whether the `min` or the `max` is best; empty if neither is.
        axis: The title of a cost's axis. `--x` takes every cost that has one.
        needs: What the records must have for it to be known, to follow "it needs".
        meaning: A sentence for the caption of a table, if the heading does not say enough.
        in_epochs: Whether it is a dataset of /epochs under this name.
        is_reserved: Whether the name is ours, whatever a user calls so. Leave it False for a new column: released
            scripts, keys and methods may use its name, and keep it.
    """

    heading: str
    role: Role
    unit: Unit
    direction: Literal["min", "max", ""] = ""
    axis: str = ""
    needs: str = "records that have it"
    meaning: str = ""
    in_epochs: bool = True
    is_reserved: bool = False

    @property
    def is_score(self) -> bool:
        """Whether it says how well a model has learned."""
        return self.role in {Role.EVALUATION, Role.TRAINING, Role.RANKS}

    @property
    def is_timed(self) -> bool:
        """Whether it depends on the devices that have trained."""
        return self.unit in {"s", "per second"}


COLUMNS: Final = {
    "train_loss": Column("train loss", Role.TRAINING, "loss", "min", is_reserved=True),
    "valid_loss": Column("valid loss", Role.EVALUATION, "loss", "min", is_reserved=True),
    "test_loss": Column("test loss", Role.EVALUATION, "loss", "min", is_reserved=True),
    "valid_accuracy": Column("valid acc.", Role.EVALUATION, "fraction", "max", is_reserved=True),
    "test_accuracy": Column("test acc.", Role.EVALUATION, "fraction", "max", is_reserved=True),
    "valid_top5_accuracy": Column("valid top-5 acc.", Role.EVALUATION, "fraction", "max", is_reserved=True),
    "test_top5_accuracy": Column("test top-5 acc.", Role.EVALUATION, "fraction", "max", is_reserved=True),
    "valid_task_loss": Column("valid task loss", Role.EVALUATION, "loss", "min", is_reserved=True),
    "test_task_loss": Column("test task loss", Role.EVALUATION, "loss", "min", is_reserved=True),
    "parameters": Column("parameters", Role.MODEL, "amount", "min", is_reserved=True),
    "flops": Column(
        "FLOPs",
        Role.MODEL,
        "amount",
        "min",
        meaning="The FLOPs are those of one forward pass of one sample.",
        is_reserved=True,
    ),
    "epochs": Column("epochs", Role.COST, "count", in_epochs=False, is_reserved=True),
    "steps": Column(
        "steps",
        Role.COST,
        "count",
        axis="training steps",
        needs="runs of structlearn train, or a script that logs its scores with a step",
        in_epochs=False,
        is_reserved=True,
    ),
    "samples": Column(
        "samples",
        Role.COST,
        "amount",
        "min",
        axis="training samples",
        needs="runs that have counted them, others whose batch and ranks never changed, or a "
        "script that logs samples with its scores",
    ),
    "tokens": Column(
        "tokens",
        Role.COST,
        "amount",
        "min",
        axis="training tokens",
        needs="runs on sequences that have counted them, others on text or tokens whose batch "
        "and ranks never changed, or a script that logs tokens with its scores",
    ),
    "compute": Column(
        "training FLOPs",
        Role.COST,
        "amount",
        "min",
        axis="training FLOPs",
        needs="runs of structlearn train whose samples and forward FLOPs are known, or a script that logs compute with "
        "its scores",
        in_epochs=False,
    ),
    "train_seconds": Column(
        "train time",
        Role.COST,
        "s",
        "min",
        axis="training time without evaluations (s)",
        needs="runs of structlearn train, or a script that logs train_seconds with its scores; every script has "
        "seconds, which include its evaluations",
        meaning="Train time omits evaluations and checkpoints.",
    ),
    "network_bytes": Column(
        "network traffic",
        Role.COST,
        "bytes",
        "min",
        axis="bytes on the network",
        needs="runs on several ranks that have counted the traffic, others with a built-in exchange, "
        "constant ranks and no sharding, or a script that logs network_bytes with its scores",
        meaning="The traffic is that of all ranks.",
    ),
    "seconds": Column(
        "time",
        Role.COST,
        "s",
        "min",
        axis="training time (s)",
        needs="records with the time of each score",
        is_reserved=True,
    ),
    "bytes_sent": Column(
        "data sent",
        Role.COST,
        "bytes",
        "min",
        axis="bytes sent",
        needs="runs on a constant number of ranks above one, or a script that logs bytes_sent with its scores",
        meaning="The data sent are those of all ranks.",
        in_epochs=False,
        is_reserved=True,
    ),
    "samples_per_second": Column("samples/s", Role.SPEED, "per second", "max", in_epochs=False, is_reserved=True),
    "inference_ms": Column("one sample", Role.SPEED, "ms", "min", in_epochs=False, is_reserved=True),
    "inference_batch_ms": Column("batch", Role.SPEED, "ms", "min", in_epochs=False, is_reserved=True),
    "regularizer_loss": Column("regularizer loss", Role.STRENGTH, "number"),
    "penalty": Column("penalty", Role.STRENGTH, "number"),
    "shade_strength": Column("SHADE strength", Role.STRENGTH, "number"),
    "dropout_rate": Column("dropout rate", Role.STRENGTH, "number"),
    "penalty_strength": Column("penalty strength", Role.STRENGTH, "number"),
    "weight_decay": Column("weight decay", Role.STRENGTH, "number"),
}

RANK_SCORES: Final = {
    f"{score}_rank_{statistic}": (score, statistic)
    for score in ("test_accuracy", "test_loss", "valid_accuracy", "valid_loss")
    for statistic in ("mean", "worst")
}
"""The scores of the ranks' own models, each with its column of `Records.ranks`, and how that is summarized."""
RANK_PREFIXES: Final = {"mean": "ranks' mean", "worst": "worst rank's"}
COLUMNS.update(
    {
        name: COLUMNS[score]._replace(
            heading=f"{RANK_PREFIXES[statistic]} {COLUMNS[score].heading}",
            role=Role.RANKS,
            needs="finished runs of structlearn train, one of them on several ranks",
            meaning="A rank's score is that of its own model after the last step, before the final average; under "
            "all-reduce, that is the common model.",
            in_epochs=False,
            is_reserved=False,
        )
        for name, (score, statistic) in RANK_SCORES.items()
    }
)


def names_of(role: Role) -> list[str]:
    """Return the columns with one role, in the table's order."""
    return [name for name, column in COLUMNS.items() if column.role is role]


def axis_costs() -> list[str]:
    """Return the costs that `--x` takes."""
    return [name for name in names_of(Role.COST) if COLUMNS[name].axis]


def model_sizes() -> list[str]:
    """Return the columns that measure how large a model is."""
    return [name for name in names_of(Role.MODEL) if COLUMNS[name].unit in {"amount", "bytes"}]


def follows_selected_epoch(name: str) -> bool:
    """Return whether a column of `Records.runs` changes with the selected epoch, as the scores of all metrics do."""
    return name.startswith(("valid_", "test_")) or name in names_of(Role.MODEL)


def yields_name(name: str) -> bool:
    """Return whether this is one of our columns that gives way to a user's key or value of the same name."""
    return name in COLUMNS and not COLUMNS[name].is_reserved
