"""A run ends with its best network: which one that is, and that nothing loses it."""

import json
import math
import re
from dataclasses import replace
from types import SimpleNamespace

import h5py
import numpy as np
import pytest
import torch
from devices import DEVICE

from structlearn.arguments.selected_epoch import Rule, select_rows
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config, load_frozen_config, resolve_run_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import config_from_stored, config_to_dict, validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.files.checkpoints.manager import CheckpointManager
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.rank import run_rank
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.state.run_state import RunState
from structlearn.hpc.task.score import UNKNOWN_SCORE, Score

WORSE = {  # from the fourth epoch on, by steps that are far too long
    "epochs": 6,
    "data": {"name": "digits"},
    "model": {"name": "mlp", "widths": [16]},
    "optimizer": {"name": "sgd", "clip_norm": 1.0},
    "schedule": {"name": "step", "milestones": [3], "factor": 100.0},
}


@pytest.fixture(autouse=True)
def _torch_as_before():
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def engine(run_dir, stop=None, **sections):
    """A run in a folder, at the place that it had come to there."""
    config = validate_config({**WORSE, **sections, "run_dir": str(run_dir)})
    freeze_config(config)
    made = Engine(build_components(config, SingleProcess(), stop or StopRequest(), lambda _: None))
    loaded = made.components.checkpoints.load()
    if loaded is not None:
        restore_checkpoint(made, loaded)
    return made


def trained(tmp_path, capsys, **sections):
    """(the JSON summary, what was shown, the columns of /epochs, the attribute answer_epoch)."""
    config = validate_config({**WORSE, **sections, "run_dir": str(tmp_path / "run")})
    assert run_rank(config, StopRequest(), progress="plain", as_json=True) == 0
    said = capsys.readouterr()
    with h5py.File(tmp_path / "run" / "record.h5") as file:
        epochs = {name: column[()] for name, column in file["epochs"].items()}
        return json.loads(said.out.splitlines()[-1]), said.err, epochs, file.attrs["answer_epoch"]


def shared(run_dir):
    """The shared state of the newest checkpoint."""
    return CheckpointManager(
        run_dir / "checkpoints", SingleProcess(), compute_run_id(load_frozen_config(run_dir)), 1
    ).read_shared()[0]


def measured(model, run):
    """The validation loss and accuracy of a network."""
    losses, hits, count = 0.0, 0, 0
    model.eval()
    with torch.no_grad():
        for inputs, targets in run.components.loader.evaluation_batches("valid"):
            outputs = model(inputs.cpu()).to(DEVICE)
            losses += float(torch.nn.functional.cross_entropy(outputs, targets, reduction="sum"))
            hits, count = hits + int((outputs.argmax(1) == targets).sum()), count + len(targets)
    return losses / count, hits / count


CASES = {
    "early stopping": {"early_stopping": {"patience": 2}, "epochs": 20},
    "ema": {"ema": {"decay": 0.8}},
    "every second epoch": {"evaluation": {"every_epochs": 2}, "epochs": 7},
    "Alrao": {
        "optimizer": {"name": "alrao", "drop_heads_after": 4, "clip_units": None},
        "schedule": {**WORSE["schedule"], "factor": 1e4},
    },
    "BatchNorm": {"model": {"name": "mlp", "widths": [16], "batch_norm": True}},
}


@pytest.mark.parametrize("name", CASES)
def test_the_best_network_is_the_answer_with_its_own_score(name, tmp_path, capsys):
    summary, said, epochs, answer = trained(tmp_path, capsys, **CASES[name])
    known = np.flatnonzero(np.isfinite(epochs["valid_loss"]))
    best = known[np.lexsort((epochs["valid_loss"][known], -epochs["valid_accuracy"][known]))[0]]
    assert answer == summary["answer_epoch"] == epochs["epoch"][best] < summary["epochs"]
    for key in ("valid_accuracy", "test_accuracy", "test_loss"):
        assert summary[key] == epochs[key][best]
    (row,) = [line for line in said.splitlines() if line.split()[:1] == ["selected"]]
    assert row.split()[1:] == f"the network of epoch {answer}".split()
    status = json.loads((tmp_path / "run" / "status.json").read_text())
    assert (status["answer_epoch"], status["test_accuracy"]) == (answer, summary["test_accuracy"])
    if name == "early stopping":
        assert f"has stopped improving: the run ends, with the network of epoch {answer}" in said
    run = engine(tmp_path / "again", **CASES[name])
    # an export of Alrao has one output layer, and what is scored has all
    model = load_finished_run(tmp_path / "run", plain=name != "Alrao").model
    loss, accuracy = measured(model, run)
    assert accuracy == epochs["valid_accuracy"][best]
    assert loss == pytest.approx(epochs["valid_loss"][best], rel=1e-5)


def test_last_is_the_last_and_training_is_the_same(tmp_path, capsys):
    _, _, best, _ = trained(tmp_path / "best", capsys)
    summary, said, last, answer = trained(tmp_path / "last", capsys, answer="last")
    assert answer == 6
    assert "answer_epoch" not in summary
    assert "the network of epoch" not in said
    assert summary["test_loss"] == last["test_loss"][-1]
    for column in best.keys() - {"seconds", "train_seconds"}:
        np.testing.assert_array_equal(best[column], last[column])
    run = engine(tmp_path / "last" / "run", answer="last")
    expected = run.components.model.state_dict()
    assert all(
        torch.equal(value, expected[name]) for name, value in shared(tmp_path / "last" / "run")["answer"].items()
    )


def test_without_a_validation_score_it_is_the_last(tmp_path, capsys):
    summary, _, epochs, answer = trained(tmp_path, capsys, data={"name": "digits", "validation": 0.0})
    assert answer == 6
    assert summary["test_loss"] == epochs["test_loss"][-1]


def test_a_run_that_diverges_ends_with_its_best_network(tmp_path, capsys):
    optimizer, schedule = {"name": "sgd"}, {**WORSE["schedule"], "factor": 1e12}
    summary, said, epochs, answer = trained(tmp_path, capsys, optimizer=optimizer, schedule=schedule)
    assert summary["ended_by"] == "diverged"
    assert 1 <= answer <= 3
    assert summary["test_accuracy"] == epochs["test_accuracy"][answer - 1] > 0.8
    assert f"the run ends, with the network of epoch {answer}" in said
    assert all(value.isfinite().all() for value in load_finished_run(tmp_path / "run").model.state_dict().values())


def test_a_regression_goes_by_its_loss(tmp_path, capsys):
    generator = np.random.default_rng(0)
    x = generator.normal(size=(400, 5))
    np.savez(tmp_path / "points.npz", x=x, y=x @ generator.normal(size=(5, 2)))
    data = {"name": "tabular", "root": str(tmp_path / "points.npz"), "task": "regression"}
    _, _, epochs, answer = trained(tmp_path, capsys, data=data)
    assert answer == 1 + np.argmin(epochs["valid_loss"]) < 6


@pytest.mark.parametrize("sections", [{}, {"ema": {"decay": 0.8}}], ids=["", "ema"])
@pytest.mark.parametrize("stopped", [15, 45])
def test_a_run_that_is_interrupted_answers_as_a_whole_one(sections, stopped, tmp_path):
    whole = engine(tmp_path / "whole", **sections)
    assert whole.run(SilentDisplay()) == "done"
    stop = StopRequest()
    first = engine(tmp_path / "broken", stop, **sections)

    def after_step(step):
        stop.requested = step >= stopped

    first.components.callbacks.after_step = after_step
    assert first.run(SilentDisplay()) == "stopped"
    with pytest.raises(RunError, match="the run has not ended"):
        load_finished_run(tmp_path / "broken")
    second = engine(tmp_path / "broken", **sections)
    assert second.run(SilentDisplay()) == "done"
    one, other = whole.state, second.state
    assert one.record.selected_epoch == other.record.selected_epoch < 4
    assert one.selected_weights.keys() == other.selected_weights.keys()
    assert all(torch.equal(value, other.selected_weights[name]) for name, value in one.selected_weights.items())


def test_nothing_is_copied_where_nothing_improved(tmp_path):
    run = engine(tmp_path / "run")
    seen = []
    for _ in range(6):
        run._train_epoch()
        run._end_epoch()
        seen.append(run.state.selected_weights)
    best = run.state.record.selected_epoch
    assert all(each is seen[best - 1] for each in seen[best - 1 :])


@pytest.mark.parametrize(("rank", "tolerance", "keeps"), [(0, "none", True), (1, "none", False), (1, "shrink", True)])
def test_a_rank_keeps_a_copy_where_it_writes_it_or_may_have_to(rank, tolerance, keeps, tmp_path):
    components = engine(tmp_path / "run").components
    config = replace(components.config, compute=replace(components.config.compute, fault_tolerance=tolerance))
    components = replace(components, config=config, comm=SimpleNamespace(rank=rank, size=2))
    state = RunState.new(components)
    state.progress.epoch = 1
    state.select_model(components, Score(0.5, 0.9))
    assert state.record.selected_epoch == 1
    assert (state.selected_weights is not None) == keeps


def test_a_run_that_an_earlier_version_began_ends_with_its_last_network(tmp_path):
    """Its folder does not name the key, and its checkpoint has no network yet."""
    values = {**WORSE, "run_dir": str(tmp_path / "run")}
    run = engine(tmp_path / "run", answer="last", checkpoint={"every_epochs": 1})
    for _ in range(4):
        run._train_epoch()
        run._end_epoch()
    run.components.checkpoints.wait_for_save()
    run.components.record_file.flush_quietly()
    assert shared(tmp_path / "run")["answer"] is None
    text = (tmp_path / "run" / "config.yaml").read_text()
    (tmp_path / "run" / "config.yaml").write_text(re.sub(r"(?m)^(answer|defaults_version): .*\n", "", text))
    config = resolve_run_config(values)
    assert config.answer == "last"
    assert run_rank(config, StopRequest(), progress="none") == 0
    assert load_finished_run(tmp_path / "run").config.answer == "last"
    with h5py.File(tmp_path / "run" / "record.h5") as file:
        assert file.attrs["answer_epoch"] == 6
    assert resolve_run_config({**values, "answer": "best"}).answer == "best"  # if asked for, from there on
    pruned = config_to_dict(validate_config({"pruning": {"name": "norm"}}))
    del pruned["answer"], pruned["defaults_version"]
    assert config_from_stored(pruned).answer == "best"


SCORES = [
    (Score(0.5, 0.9), Score(0.4, 0.8)),
    (Score(0.4, 0.9), Score(0.5, 0.9)),
    (Score(math.inf, 0.9), Score(0.5, 0.8)),
    (Score(0.4, math.nan), Score(0.5, math.nan)),
    (Score(0.4, math.nan), UNKNOWN_SCORE),
    (Score(9.9, 0.0), UNKNOWN_SCORE),
    (Score(0.4, 0.1), Score(math.nan, 0.9)),
]


def beats(score, other):
    rows = [other.by_name("valid_"), score.by_name("valid_")]
    table = {name: [row[name] for row in rows] for name in rows[0]}
    return select_rows(Rule("best"), table, {"level": [0, 0], "tier": [1, 1], "loss_counts": [1, 1]}) == [(1, True)]


@pytest.mark.parametrize(("better", "worse"), SCORES)
def test_which_score_is_better(better, worse):
    assert beats(better, worse)
    assert not beats(worse, better)
    assert not beats(better, better)


@pytest.mark.parametrize("score", [UNKNOWN_SCORE, Score(math.inf, math.nan), Score(math.nan, 0.1)])
def test_what_is_no_number_is_no_score(score):
    assert not beats(score, UNKNOWN_SCORE)
