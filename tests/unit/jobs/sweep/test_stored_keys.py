"""The keys of a sweep's files. A renamed field must not change them, because stored sweeps have them."""

import json
from dataclasses import dataclass
from typing import Annotated, get_args, get_type_hints

import pytest

from structlearn.arguments.selected_epoch import Rule
from structlearn.arguments.stored_json import from_json, to_json
from structlearn.arguments.tuning_file import StoredCell, Trial, TuningFile
from structlearn.arguments.tuning_messages import Edge
from structlearn.hpc.code_copy.run_code import RunCode
from structlearn.hpc.code_copy.snapshot import Snapshot
from structlearn.jobs.scripts.launch_file import ScriptLaunch
from structlearn.jobs.scripts.outcome import RankExit
from structlearn.jobs.sweep.file.run_kind import Training, Variant
from structlearn.jobs.sweep.published_values.published import PublishedRow
from structlearn.jobs.sweep.search.halving.state import Trial as HalvingTrial
from structlearn.jobs.sweep.search.results import Objective
from structlearn.jobs.sweep.search.tpe.state import DrawnSetting, SearchState
from structlearn.jobs.sweep.state.attempts import Attempt
from structlearn.jobs.sweep.state.stored_file import StoredFile
from structlearn.jobs.sweep.state.sweep_folder import Submission
from structlearn.tuning_loader import encode_tuning_file, parse_tuning_file

KEYS = {
    Rule: ("answer monitor mode"),
    Training: ("key rule steering metrics recorded"),
    ScriptLaunch: (
        "words working_dir variables launcher epochs monitor mode max_requeues loggers rank_variables answer"
    ),
    Variant: ("name position stage"),
    StoredFile: ("script run_dir values site directory kept_draws"),
    Submission: ("time cluster jobs origin sweep_dir file"),
    Attempt: ("job began ended code how reason place code_version host step cause"),
    HalvingTrial: ("id setting epochs needs epoch until state scores unread aside loss_column incomparable minimized"),
    SearchState: (
        "script run_dir file site directory space seed runs objective halved runs_per_setting "
        "concurrent_runs workers settings results unreported unwritten exhausted error follows_answer"
    ),
    DrawnSetting: ("values runs"),
    Objective: ("name mode"),
    PublishedRow: ("variant point scores spreads source decimals"),
    RankExit: ("rank code time interrupted lines seconds"),
    RunCode: ("root files commit dirty snapshot began named earlier edits messages scores"),
    Snapshot: (
        "root names checksums commit dirty is_copied copies stamps imported untracked modules links include exclude"
    ),
}
TUNING_KEYS = {
    "file": ("cells files untuned created climb_version scores models ended_climbs changes unannounced"),
    "cell": (
        "variant label point space objective mode has_one_loss seeds file defaults_version only_seeds sweep_file "
        "combination definition starts trial_limit proxy extends starts_from is_frozen trials winner decided final "
        "edge_facts error inherited sources waits_for setting final_by_seed edges"
    ),
    "trial": ("values combination runs state score round"),
    "edge": ("kind name value is_low numbers text"),
}
EDGES = [Edge("limit", numbers=[30, 1, 2]), Edge("chance"), Edge("range", "optimizer.lr", 0.9, numbers=[0.001, 10])]
TUNING = TuningFile([StoredCell("A", "A", {}, {"x": [1]}, [Trial({"x": 1})], edge_facts=EDGES)])


@pytest.mark.parametrize("kind", KEYS, ids=lambda kind: kind.__name__)
def test_a_stored_class_keeps_its_keys(kind):
    hints = get_type_hints(kind, include_extras=True).values()
    assert set(KEYS[kind].split()) <= {get_args(hint)[1] for hint in hints if hasattr(hint, "__metadata__")}


def test_a_renamed_field_changes_no_file():
    @dataclass
    class Renamed:
        new_name: Annotated[list[Rule], "rules"]
        unstored: int = 0

    stored = {"rules": [{"answer": "last", "monitor": "", "mode": ""}]}
    assert to_json(Renamed([Rule("last")], 1)) == stored
    assert from_json(Renamed, stored | {"unknown": 1}) == Renamed([Rule("last")])


def test_a_study_is_stored_under_its_keys_and_read_back():
    file = encode_tuning_file(TUNING)
    (cell,) = file["cells"]
    parts = {"file": file, "cell": cell, "trial": cell["trials"][0], "edge": cell["edge_facts"][0]}
    for name, keys in TUNING_KEYS.items():
        assert set(keys.split()) <= parts[name].keys()
    assert parse_tuning_file(json.dumps(file)) == TUNING
