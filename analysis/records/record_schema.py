"""The schema that the reader requires of a run's record.

The writer has its own schema. The two are separate on purpose: an old record must be readable without the program
that wrote it, and a change on only one side is a mistake that tests must catch.

A run folder contains `config.yaml`, `status.json`, `record.h5`, `checkpoints/` and `logs/`; the reader needs only
`record.h5`. A collected file is laid out like a sweep folder: `ID/record.h5` is a group, and a run's other files are
text datasets with one element per line. Columns and groups not named here were added by a later writer under the same
version, and are ignored.
"""

import math
from pathlib import Path
from typing import Final, Literal

from structlearn.analysis.records.column_table import COLUMNS, Role, names_of

ColumnKind = Literal["integer", "float"]

RECORD_FILE: Final = "record.h5"
STATUS_FILE: Final = "status.json"
INFERENCE_FILE: Final = "inference.json"
SCORES_FILE: Final = "scores.json"
VARIANT_FILE: Final = "variant.json"
WARNINGS_FILE: Final = "warnings.json"
SWEEP_DIR: Final = "sweep"
PLAN_FILE: Final = "runs.json"
"""The file in `SWEEP_DIR` that lists the runs of a sweep, also those that have not begun."""
VARIANT: Final = "variant"
WARNINGS: Final = "run_warnings"
NOTES: Final = "run_notes"
COMMUNICATION: Final = "exchange_used"
"""These four are columns of `Records.runs`, if they apply to any run."""
REHEARSAL_PREFIX: Final = ".structlearn-rehearsal-"
"""How the scratch folders of ``submit --rehearse`` are named. Their short runs are not results."""
SCHEMA_VERSIONS: Final = (1,)
COLLECTED_ATTRIBUTE: Final = "collected_version"
"""The attribute that identifies a file with the records of many runs; its values are COLLECTED_VERSIONS."""
COLLECTED_VERSIONS: Final = (1,)
STATES: Final = ("running", "done", "stopped", "failed")
ENDINGS: Final = ("", "epochs", "steps", "callback", "early_stopping", "diverged", "pruned", "signal", "rung", "exit")
PHASES: Final = ("data", "forward", "backward", "optimizer", "exchange", "evaluate", "checkpoint")

REQUIRED_ATTRIBUTES: Final[dict[str, type[int | str]]] = {
    "schema_version": int,
    "run_id": str,
    "config": str,  # YAML, resolved
    "versions": str,  # JSON
    "world_size": int,
    "state": str,
    "ended_by": str,
}

SELECTED_EPOCH: Final = "answer_epoch"
"""The attribute with the epoch of the run's selected model; 0 before the first epoch."""
METRICS: Final = "metrics"
"""The attribute with the metrics of a run, as JSON: min, max or "" by name. Each has `valid_NAME` and `test_NAME`."""
MONITOR: Final = "monitor"
"""The attribute with the column of /epochs that selected the model; empty for the default rule."""
EXCHANGE_CHOICE: Final = "exchange_choice"
"""The attribute with what `exchange.name: auto` has chosen, as JSON; `label` and `reason` say it in words."""
SERIES: Final = "series"
"""The attribute with the columns of /epochs that methods have added, as a JSON list."""
CUSTOM_METHODS: Final = "custom_methods"
"""The attribute with the `name` and the resolved `options` of each custom method, as JSON, by its key."""
SERIES_COLUMN: Final = "method_series"
"""The column of `Records.runs` with a line for each of a run's series, if any run has one."""
LOGGED: Final = "logged"
"""The attribute of a script's run, as JSON: the names that it has logged in `epochs` and in `steps`, and the `last`
value of each. A name's dataset in that group is percent-encoded."""
MONITOR_MODE: Final = "monitor_mode"
"""The attribute with the direction of a script's monitor: min, max or empty."""
MONITOR_ANSWER: Final = "monitor_answer"
"""The attribute that says which value of a script's monitor is its result: best, last, or empty for the default."""
CODE_FILES: Final = "code_files"
"""The attribute with the user's files that have trained a run, as JSON: the checksums of each, oldest first."""
DATA_FILES: Final = "data_files"
"""The same for its data."""
SAMPLES_CHECKSUM: Final = "samples_checksum"
"""The attribute with `KIND:CHECKSUM` of all samples before the split."""
LAST_CORRECTION: Final = "last_correction"
"""The attribute with the set of defaults of the last correction that certainly changes a run; 0 in older records."""
CODE_ATTRIBUTES: Final[dict[str, int | str]] = {"code_checksum": "", CODE_FILES: "", "git_commit": "", "git_dirty": 0}
"""They are also columns of `Records.runs`, if any record has them."""
DEVICES: Final = "devices"
"""The attribute with each kind of device on which a rank has trained in any attempt, as a JSON list."""
USED_VALUES: Final = "used_values"
"""The attribute with the values that the run has used where its file left the choice open, as JSON."""
SPLIT_SIZES: Final = "split_sizes"
"""The attribute with the number of samples in each split, as JSON."""
SCORED_SAMPLES: Final = "scored_samples"
"""The attribute with `KIND:CHECKSUM` of the scored samples of `valid` and `test`, as JSON."""
SCORE_CODE: Final = "score_code"
"""The attribute with the user's code behind each score, as JSON: its `name`, and `files` with their checksums."""
SHARED_BEGINNING: Final = "shared_beginning"
"""The attribute with the shorter `run` from whose checkpoint a run has begun, and the `costs` until then, as JSON."""
FLOPS_POSITIONS: Final = "flops_positions"
"""The attribute with the length of the sample whose `flops` were counted, if samples can differ in their length."""
SOURCE_ATTRIBUTES: Final = (
    DEVICES,
    USED_VALUES,
    SPLIT_SIZES,
    SCORED_SAMPLES,
    SCORE_CODE,
    SHARED_BEGINNING,
    DATA_FILES,
    SAMPLES_CHECKSUM,
)
"""They are also columns of `Records.sources`."""
AXIS: Final = "axis"
"""The attribute with the unit of a run's length: tokens, steps or epochs. `run_axis.py` reads it."""
FILE_VERSIONS: Final = "file_versions"
"""A column of `Records.runs` if they have several versions of a file: each run's, after harmless edits, as JSON."""
HAS_USER_ROOT: Final = "has_user_root"
"""The attribute that is 1 if `data.root` names the user's files. `Records.runs` has it, if any record does."""
SCRIPT_SECONDS: Final = "seconds"
"""The attribute with the time of a script's whole command, which may end long after its last row; else NaN."""
OPTIONAL_ATTRIBUTES: Final[dict[str, int | float | str]] = {
    SELECTED_EPOCH: 0,
    "failed": "",  # why a run that is done has failed to learn: diverged, chance
    "outputs": 0,  # of the network: number of classes, in a regression of targets
    "added_keys": "",  # JSON: the settings that other records may lack, with the values that then stand for them
    "optimizer_account": "",  # what `auto` has decided, as text
    METRICS: "",
    MONITOR: "",
    EXCHANGE_CHOICE: "",
    SERIES: "",
    CUSTOM_METHODS: "",
    LOGGED: "",
    MONITOR_MODE: "",
    MONITOR_ANSWER: "",
    SCRIPT_SECONDS: math.nan,
    HAS_USER_ROOT: 0,
    LAST_CORRECTION: 0,
    AXIS: "",
    FLOPS_POSITIONS: "",
    **CODE_ATTRIBUTES,
    **dict.fromkeys(SOURCE_ATTRIBUTES, ""),
}
"""Attributes that a record may lack, with their defaults."""

REQUIRED_GROUPS: Final[dict[str, dict[str, ColumnKind]]] = {
    "epochs": {
        "epoch": "integer",  # from 1, increasing
        "step": "integer",
        "seconds": "float",  # training seconds since the start, over all resumptions
        "train_loss": "float",
        "valid_loss": "float",
        "valid_accuracy": "float",  # NaN if there is none: regression
        "test_loss": "float",
        "test_accuracy": "float",
        "parameters": "integer",
        "lr": "float",
    },
    "exchange": {  # one row per rank
        "rank": "integer",
        "sent": "integer",
        "received": "integer",
        "skipped": "integer",
        "bytes_sent": "integer",
        "mass": "float",
        "seconds_blocked": "float",
    },
    "profile": dict.fromkeys(PHASES, "float"),  # one row per epoch: seconds on rank 0
}

STRENGTH_COLUMNS: Final = {name: COLUMNS[name].heading for name in names_of(Role.STRENGTH)}
"""Columns of `epochs` that only runs with such an automatic strength or such a term have, with their titles."""

STEP_COLUMNS: Final = ("loss_max", "gradient_norm", "lr", "tokens")
"""Further columns of a configured run's `steps`, beside its series. Only frames with such a run have them."""

OPTIONAL_COLUMNS: Final[dict[str, dict[str, ColumnKind]]] = {
    "epochs": {
        name: "float"
        for name, column in COLUMNS.items()
        if column.in_epochs and name not in REQUIRED_GROUPS["epochs"] and name not in STRENGTH_COLUMNS
    },
    "exchange": {"steps_per_round": "float", "steps": "float"},  # of asynchronous exchanges
}
"""Columns of required groups that a record may lack; they are then NaN."""

OPTIONAL_GROUPS: Final[dict[str, dict[str, ColumnKind]]] = {
    "marks": {"epoch": "integer", "level": "integer", "tier": "integer", "loss_counts": "integer"},
    "steps": {"step": "integer", "loss": "float"},
    "consensus": {"step": "integer", "error": "float"},
    "ranks": {  # the ranks' own models after the last epoch
        "rank": "integer",
        "valid_loss": "float",
        "valid_accuracy": "float",
        "test_loss": "float",
        "test_accuracy": "float",
    },
    "resized": {"step": "integer", "ranks_before": "integer", "ranks": "integer"},
    "lost": {"step": "integer", "rank": "integer", "survivors": "integer", "mass": "float", "seconds": "float"},
    "noise": {"step": "integer", "batch": "integer", "signal": "float", "variance": "float"},
    "smoothness": {
        "step": "integer",
        "lr": "float",
        "loss": "float",
        "loss_low": "float",
        "loss_high": "float",
        "change_low": "float",
        "change_high": "float",
        "smoothness": "float",
    },
    "sizes": {"size": "float", "answer_epoch": "integer"},  # 0: the size has no model yet
    "shares": {"step": "integer", "rank": "integer", "batches": "integer", "seconds_per_batch": "float"},
    "partition": {"rank": "integer", "label": "integer", "samples": "integer"},
}

# Groups that are not a set of columns; `reader.py` parses them.
#   /structure  widths [epochs, layers] integer, layers [layers] text; phase, digest [epochs] text, floor [epochs]
#               integer
#   /sparsity   layers [layers] text, weights [layers] integer; epoch [levels] integer; kept, live, guarded
#               [levels, layers] integer, factors [levels, layers] float
#   /changes    epoch, step [changes] integer; key, before, after [changes] text
#   /alrao      posterior [records, K] float; step, heads_lost, units_lost [records] integer; rates/LAYER [units] float
#               and, since 0.6.0, kept_rates/LAYER [units] float

DTYPES: Final[dict[ColumnKind, tuple[str, str]]] = {"integer": ("iu", "int64"), "float": ("f", "float64")}
"""Numpy kinds that a file may hold, and the type in frames, for each kind."""


class RecordError(ValueError):
    """A record cannot be read. The message names the file, what was found, what is allowed, and what to do."""

    def __init__(self, path: Path | str, got: str, allowed: str, advice: str) -> None:
        super().__init__(f"{path}: {got}; allowed: {allowed}; {advice}")
        self.path = Path(path)
        self.got = got
        self.allowed = allowed
        self.advice = advice
