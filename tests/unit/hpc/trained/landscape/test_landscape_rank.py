"""Landscapes of runs in one process: against the runs' own scores, interrupted against whole, and what is refused."""

import json
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from devices import DEVICE

from structlearn import landscape
from structlearn.analysis import RecordError, load
from structlearn.analysis.plots import landscapes
from structlearn.analysis.style import render_figure
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.locks.lease import Lease
from structlearn.hpc.rank import run_rank as train
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.landscape import landscape_rank, point_evaluator
from structlearn.hpc.trained.landscape.request import LandscapeRequest
from structlearn.hpc.trained.landscape.result_file import LandscapeResult
from structlearn.hpc.trained.score_samples import evaluate
from structlearn.jobs.cli import main
from structlearn.landscape.mode_connectivity import DEFAULT_LR, DEFAULT_STEPS
from tests.support.with_sgd import resolve_with_sgd

OWN = """
from torch import nn

FACTOR = 1.0


def build(input_shape, outputs):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(), nn.Linear(8, 10))


def loss(answers, targets):
    return FACTOR * nn.functional.multi_margin_loss(answers, targets)
"""
PRICES = {"data": {"name": "tabular", "root": "prices.npz", "task": "regression"}}
MINE = {"model": {"name": "landscape_own:build"}, "loss": {"name": "landscape_own:loss"}}
RUNS = {
    "plain": {},
    "quick": {"optimizer": {"name": "sgd", "lr": 0.05}},
    "alrao": {"optimizer": {"name": "alrao"}},
    "sparse": {"sparsity": {"name": "magnitude", "share": 0.8}},
    "pruned": {"pruning": {"name": "shrinknets"}},
    "tanh": {"model": {"name": "mlp", "widths": [16], "activation": "tanh"}},
    "narrow": {"model": {"name": "mlp", "widths": [8]}},
    "prices": PRICES,
    "prices-1": PRICES | {"seed": 1},
    "own": MINE,
    "own-1": MINE | {"seed": 1},
    "text": {
        "data": {"name": "text", "root": "words", "length": 9, "carry": True, "batch_size": 4},
        "model": {"name": "lstm", "hidden": 8},
    },
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    made = tmp_path_factory.mktemp("landscapes")
    inputs = np.random.default_rng(0).normal(size=(200, 3))
    np.savez(made / "prices.npz", x=inputs, y=1e3 * inputs @ [1, 2, 0] + 5e4)
    (made / "landscape_own.py").write_text(OWN)
    (made / "words").mkdir()
    for part in ("train", "valid", "test"):
        (made / "words" / f"{part}.txt").write_text("the quick brown fox jumps over the lazy dog. " * 8)
    return made


@pytest.fixture(autouse=True)
def _there(folder, monkeypatch):
    monkeypatch.chdir(folder)


def trained(*names):
    usual = {"epochs": 2, "data": {"name": "digits", "train_size": 160}, "model": {"name": "mlp", "widths": [16]}}
    for name in names:
        if not Path(name).exists():
            assert train(resolve_with_sgd(usual | RUNS[name] | {"run_dir": name}), StopRequest(), progress="none") == 0
    return names


def measured(out, *names, **options):
    request = LandscapeRequest(trained(*names), **{"points": 3} | options)
    assert landscape_rank.run_landscape_rank(request, out, Compute(device=DEVICE.type), StopRequest()) == 0
    return landscapes.read(out)


def subject_of(*names, **options):
    return point_evaluator.PointEvaluator(LandscapeRequest(trained(*names), **options), DEVICE, SingleProcess())


@pytest.mark.device_ci
@pytest.mark.parametrize("name", ["plain", "sparse", "pruned", "prices", "own", "text"])
def test_the_centre_has_the_run_s_own_score(name, tmp_path):
    found, scores = measured(tmp_path, name, part="test"), evaluate(name)
    assert found.loss[1, 1] == pytest.approx(scores["test_loss"], rel=1e-5)
    assert found.accuracy[1, 1] == pytest.approx(scores["test_accuracy"] or np.nan, nan_ok=True)
    assert (found.samples, len(np.unique(found.loss))) == (scores["test_samples"], 9)


def test_a_sparse_run_keeps_its_zeros():
    section = subject_of("sparse").slice
    zeros = [each == 0 for each in section.network.parameters()]
    section.move(0.7, -1.0)
    assert zeros[0].float().mean() > 0.5
    assert all(torch.equal(each == 0, mask) for each, mask in zip(section.network.parameters(), zeros, strict=True))


def test_a_plane_through_sgd_and_alrao_has_the_exported_networks(tmp_path):
    from structlearn.hpc.methods.final_model import load_finished_run

    measured(tmp_path, "plain", "quick", "alrao")
    batches = subject_of("plain").batches
    expected = landscape.measure(
        landscape.plane(*(load_finished_run(Path(n)).model for n in ("plain", "quick", "alrao"))), batches, points=3
    )
    assert landscapes.read(tmp_path).loss == pytest.approx(expected.loss, rel=1e-5)
    assert len(LandscapeResult.read(tmp_path).summary()["runs"]) == 3


def test_defaults_are_those_of_the_slices():
    for names, options in (
        (["plain"], {}),
        (["plain", "quick"], {}),
        (["plain", "quick"], {"bend": True}),
        (["plain", "quick", "alrao"], {}),
    ):
        made = subject_of(*names, **options)
        assert made.result.axes == [axis.tolist() for axis in made.slice.axes()]
    defaults = LandscapeRequest(("a", "b"), bend=True).options()
    assert (defaults["bend_steps"], defaults["bend_lr"]) == (DEFAULT_STEPS, DEFAULT_LR)


def test_a_regression_of_another_split_answers_in_the_same_units(tmp_path, capsys):
    from structlearn.hpc.methods.final_model import load_finished_run
    from structlearn.hpc.trained.trained_model import TrainedModel

    found, first = measured(tmp_path, "prices", "prices-1", margin=0), TrainedModel(Path("prices"))
    inputs, targets = next(first.batches(first.data(first.config.data).train, first.config.data))
    error = (load_finished_run(Path("prices-1")).model.to(DEVICE)(inputs) - targets).square().mean()
    assert found.loss[-1] == pytest.approx(error.item(), rel=1e-4)
    assert "prices-1 has other samples or another split" in capsys.readouterr().err


class StopAfter(StopRequest):
    """A request that comes when it has been looked at so often."""

    def __init__(self, looks):
        self.looks = looks

    @property
    def requested(self):
        self.looks -= 1
        return self.looks < 0


def test_stopped_again_and_again_a_bent_path_ends_with_the_same_bits(tmp_path):
    options = {"bend": True, "bend_steps": 12, "points": 4}
    whole, states = measured(tmp_path / "whole", "own", "own-1", **options), []
    while landscape_rank.run_landscape_rank(
        LandscapeRequest(("own", "own-1"), **options), tmp_path, Compute(device=DEVICE.type), StopAfter(9)
    ):
        states.append(int(landscapes.read(tmp_path).done.sum()))
        assert len(states) < 20
    assert states[0] == 0 < states[-1] < 8
    assert np.array_equal(landscapes.read(tmp_path).loss, whole.loss)
    assert (whole.loss[1:3, 0] != whole.loss[1:3, 1]).all()
    assert (tmp_path / "bend.safetensors").read_bytes() == (tmp_path / "whole" / "bend.safetensors").read_bytes()


def test_a_result_is_neither_mixed_with_another_nor_measured_again(tmp_path, monkeypatch):
    measured(tmp_path, "own")
    before = (tmp_path / "landscape.h5").read_bytes()
    monkeypatch.delattr(point_evaluator, "move_to_point")
    measured(tmp_path, "own")
    with pytest.raises(ConfigError, match="seed: 0 in the folder, 1 given"):
        measured(tmp_path, "own", seed=1)
    with pytest.raises(ConfigError, match="other weights; the samples are others"):
        measured(tmp_path, "own-1")
    monkeypatch.setattr("landscape_own.FACTOR", 2.0)
    with pytest.raises(ConfigError, match="the code of the network or of the loss has changed"):
        measured(tmp_path, "own")
    assert (tmp_path / "landscape.h5").read_bytes() == before


def test_each_option_has_a_folder_of_its_own_and_a_default_that_is_given_has_not():
    usual = LandscapeRequest(trained("plain"))
    changes = {"points": 5, "margin": 2, "samples": 9, "part": "test", "statistics": "anew", "seed": 1}
    assert len({usual.folder(), *(replace(usual, **{key: value}).folder() for key, value in changes.items())}) == 7
    assert replace(usual, points=51, margin=1, seed=0).folder() == usual.folder()


def test_a_folder_that_is_held_or_has_a_damaged_file_is_left_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(landscape_rank, "LOCK_TIMEOUT_S", 0.0)
    with Lease(tmp_path / ".lock") as lease:
        assert lease.acquire()
        with pytest.raises(RunError, match="another command is measuring"):
            measured(tmp_path, "plain")
    measured(tmp_path, "plain")
    cut = (tmp_path / "landscape.h5").read_bytes()[:3000]
    (tmp_path / "landscape.h5").write_bytes(cut)
    with pytest.raises(RunError, match="cannot be read as a landscape"):
        measured(tmp_path, "plain")
    with pytest.raises(RecordError, match="cannot be read as a landscape"):
        landscapes.read(tmp_path)
    assert (tmp_path / "landscape.h5").read_bytes() == cut


def test_samples_that_do_not_fit_are_refused(monkeypatch):
    monkeypatch.setattr(point_evaluator, "_physical_memory", lambda: 4 * 100 * 64 * 4)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (0, 0))
    with pytest.raises(ConfigError, match="give 100 at most"):
        subject_of("plain")


@pytest.fixture
def command(monkeypatch, capsys):
    def run(line):
        trained(*(word for word in line.split() if word in RUNS))
        capsys.readouterr()
        monkeypatch.setattr(sys, "argv", ["structlearn", "landscape", *line.split()])
        with pytest.raises(SystemExit) as ended:
            main()
        return ended.value.code or 0, *capsys.readouterr()

    return run


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("nowhere", "nowhere: no such folder"),
        ("plain --with .", "holds no run"),
        ("plain --with plain", "have the same weights"),
        ("plain --with narrow", "do not fit each other"),
        ("plain --with tanh", "its weights have the same shapes, but give the loss"),
        ("plain --with prices", "task is regression there and classification here"),
        ("plain --with a --with b --with c", "--with: got 3 runs"),
        ("plain --bend", "a path connects two runs"),
        ("plain --points 502", "give 2 to 501"),
        ("plain --margin nan", "--margin: got nan"),
        ("plain --margin 0", "around one run"),
        ("plain --samples 0", "--samples: got 0"),
        ("plain --bend-steps 5", "with --bend"),
        ("plain --with quick --bend --bend-lr 1e39", "up to 1000"),
        ("plain --with quick --seed 1", "nothing here is random"),
        ("plain --with quick --bend --statistics kept", "anew with --bend"),
        ("plain --ranks 0", "--ranks: got 0"),
        ("plain --compute.device gpu", "compute.device"),
    ],
)
def test_bad_input_gets_one_message_and_leaves_no_folder(line, said, command):
    code, out, error = command(line)
    assert (code, out) == (2, "")
    assert said in error
    assert not Path("plain/landscapes").exists()


def test_the_command_prints_json_draws_and_leaves_the_run_readable(command):
    shutil.copytree(*trained("plain"), "$a_$")
    code, out, _ = command("$a_$ --with quick --points 5 --json")
    found = json.loads(out)
    loss = landscapes.read(found["file"]).loss
    assert (code, found["state"], found["kind"]) == (0, "done", "line")
    assert [run["loss"] for run in found["runs"]] == loss[[1, 3]].tolist()
    assert found["barrier"] == loss[1:4].max() - loss[[1, 3]].max()
    assert [Path(name).read_bytes()[:4] for name in found["figures"]] == [b"\x89PNG", b"%PDF"]
    assert len(load("$a_$").runs) == 1


@pytest.mark.parametrize(("points", "known"), [(3, True), (4, False)])
def test_a_barrier_takes_a_point_between_the_runs(points, known, tmp_path):
    measured(tmp_path, "plain", "quick", points=points, margin=1)
    assert ("barrier" in LandscapeResult.read(tmp_path).summary()) == known


def test_panels_share_one_scale_whatever_is_missing_or_not_finite(tmp_path):
    one = replace(measured(tmp_path, "plain"), loss=np.geomspace(1, 5, 9).reshape(3, 3))
    wild = replace(one, loss=np.where(np.eye(3), [np.nan, 1, np.inf], 20 * one.loss))
    empty = replace(one, loss=one.loss * np.nan, done=~one.done)
    figure = landscapes.draw({"$x_$": one, "wild": wild, "empty": empty})
    bar = figure.axes[-1]
    assert (bar.get_yscale(), bar.get_ylim()) == ("log", pytest.approx((1, 20 * one.loss[2, 1])))
    assert render_figure(figure, "pdf").startswith(b"%PDF")
    with pytest.raises(ValueError, match="the lower first"):
        landscapes.draw(one, limits=(2, 1))
