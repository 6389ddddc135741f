"""The keys of a sweep's files. A renamed field must not change them, because stored sweeps have them."""

import inspect
import json

import pytest

from structlearn.arguments.tuning_file import StoredCell, Trial, TuningFile
from structlearn.arguments.tuning_messages import Edge
from structlearn.jobs.sweep.file.run_kind import Variant
from structlearn.jobs.sweep.search.halving.state import Trial as HalvingTrial
from structlearn.jobs.sweep.search.results import Objective
from structlearn.jobs.sweep.search.tpe.state import DrawnSetting, SearchState
from structlearn.jobs.sweep.state.attempts import Attempt
from structlearn.jobs.sweep.state.stored_file import StoredFile
from structlearn.jobs.sweep.state.sweep_folder import Submission

FIELDS_AS_KEYS = {
    Variant: ("name position stage"),
    StoredFile: ("script run_dir values site directory kept_draws"),
    Submission: ("time cluster jobs origin sweep_dir file"),
    Attempt: ("job began ended code how reason place code_version host step cause"),
    HalvingTrial: (
        "id setting epochs needs epoch until done out scores unread aside loss_column incomparable minimized answer"
    ),
    SearchState: (
        "folder script run_dir file site directory space seed runs objective halved runs_per_setting "
        "concurrent_runs workers settings results unreported unwritten exhausted error follows_answer"
    ),
    DrawnSetting: ("values runs"),
    Objective: ("name mode"),
}
TUNING_KEYS = {
    "file": ("cells files untuned created climb_version"),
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


@pytest.mark.parametrize("kind", FIELDS_AS_KEYS, ids=lambda kind: kind.__name__)
def test_a_class_that_is_stored_by_its_fields_keeps_their_names(kind):
    assert set(FIELDS_AS_KEYS[kind].split()) <= inspect.signature(kind).parameters.keys()


def test_a_study_is_stored_under_its_keys_and_read_back():
    file = TUNING.to_json()
    (cell,) = file["cells"]
    parts = {"file": file, "cell": cell, "trial": cell["trials"][0], "edge": cell["edge_facts"][0]}
    for name, keys in TUNING_KEYS.items():
        assert set(keys.split()) <= parts[name].keys()
    assert TuningFile.parse(json.dumps(file)) == TUNING


def test_the_sentences_of_version_0_4_become_fields_and_stay():
    file = TUNING.to_json()
    del file["cells"][0]["edge_facts"]
    (cell,) = TuningFile.parse(json.dumps(file)).cells
    assert [(edge.kind, edge.name) for edge in cell.edge_facts] == [
        ("limit", ""),
        ("chance", ""),
        ("value", "optimizer.lr"),
    ]
    assert cell.edges == TUNING.cells[0].edges
