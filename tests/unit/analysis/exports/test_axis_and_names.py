"""What the loggers draw a run against, and what they call it."""

import json

import pytest

from structlearn.analysis import load
from structlearn.analysis.exports.follow import open_live_run
from structlearn.analysis.exports.history import iter_histories
from structlearn.analysis.exports.run_names import link_by_name, run_name
from structlearn.hpc.files.record import COLUMNS, Record


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize(
    ("axis", "epochs", "steps"),
    [("epochs", [1, 2], [5, 25]), ("steps", [10, 20], [5, 25]), ("tokens", [80, 160], [40, 200])],
)
def test_curves_are_drawn_against_the_unit_of_the_length(tmp_path, axis, epochs, steps, is_old):
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    record = Record()
    for epoch, step in ((1, 5), (2, 25)):
        row = dict.fromkeys(COLUMNS["epochs"], epoch) | {"step": 10 * epoch, "tokens": 80 * epoch}
        record["epochs"].append(**row)
        record["steps"].append(step=step, loss=1.0, **({} if is_old else {"tokens": 8 * step}))
    attributes = {"run_id": "a", "config": "seed: 0", "versions": "{}", "world_size": 1, "state": "running"}
    attributes |= {"config": f"{axis}: 800"} if is_old else {"axis": axis}
    record.write(tmp_path / "record.h5", attributes | {"ended_by": ""})

    live = open_live_run({"name": "tensorboard"}, tmp_path / "tensorboard", {"epoch": 0}, print)
    live.update(next(iter_histories(load(tmp_path))), {"epoch": 0})
    live.finish(None)
    events = accumulator.EventAccumulator(str(tmp_path / "tensorboard")).Reload()
    assert [point.step for point in events.Scalars("epochs/valid_loss")] == epochs
    assert [point.step for point in events.Scalars("steps/loss")] == steps


def list_run(sweep, label):
    (sweep / "sweep").mkdir(exist_ok=True)
    (sweep / "abc/tensorboard").mkdir(parents=True, exist_ok=True)
    (sweep / "sweep/runs.json").write_text(json.dumps({"runs": {"abc": {"label": label}}}))
    (sweep / "abc/config.yaml").write_text("seed: 3")
    return sweep / "abc"


@pytest.mark.parametrize(
    ("label", "name"),
    [
        ("lr=0.1", "lr=0.1 seed=3"),
        ("seed=3 model=org/net", "seed=3 model=org/net"),
        ("root=/home/ann/a.bin api_key=Zx81kq0PPa7", "root=a.bin api_key=hidden seed=3"),
    ],
)
def test_a_name_has_the_values_and_the_seed_and_nothing_private(tmp_path, label, name):
    assert run_name(list_run(tmp_path, label)) == name


def test_a_run_has_one_link_whatever_its_label(tmp_path):
    for label in ("a/../../b" + "é" * 300, "lr=0.1"):
        folder = list_run(tmp_path, label) / "tensorboard"
        link_by_name(folder)
        (link,) = (tmp_path / "tensorboard").iterdir()
        assert link.samefile(folder)
    assert link.name == "lr=0.1 seed=3 (abc)"
