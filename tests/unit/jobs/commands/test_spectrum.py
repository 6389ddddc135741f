"""``structlearn spectrum`` on runs of each kind."""

import csv
import json
import subprocess
import sys
from typing import get_args

import cv2
import numpy as np
import pytest
import torch
from torch.nn.functional import l1_loss

from structlearn import spectrum
from structlearn.analysis.plots.eigenvalue_spectra import spectra_figure
from structlearn.analysis.style import render_figure
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.covariance_spectra import RunSpectra
from structlearn.hpc.trained.trained_model import TrainedModel
from structlearn.jobs.cli import app
from structlearn.jobs.cli.analysis_commands import Estimator
from structlearn.jobs.commands.spectrum import ESTIMATOR_TARGETS
from tests.support.with_sgd import resolve_with_sgd

OWN = """
from torch import nn


class Net(nn.Module):
    def __init__(self, input_shape, outputs):
        super().__init__()
        self.last, self.first = nn.Linear(5, outputs), nn.Linear(input_shape[0], 5)

    def forward(self, x):
        return self.last(self.first(x).tanh())
"""
TABLE = {"name": "tabular", "root": "prices.csv", "task": "regression"}
RUNS = {
    "digits": {},
    "alrao": {"optimizer": {"name": "alrao"}},
    "pruned": {"epochs": 2, "pruning": {"name": "norm", "threshold": 1.3, "strength": 0.02}},
    "sparse": {"sparsity": {"name": "random", "share": 0.5}},
    "prices": {"data": TABLE},
    "own": {
        "data": TABLE | {"standardize_targets": True},
        "model": {"name": "my_spectrum_net:Net"},
        "loss": {"name": "torch.nn.functional:l1_loss"},
    },
    "photos": {
        "data": {"name": "images", "root": "photos", "size": 32, "batch_size": 8},
        "model": {"name": "cnn", "channels": [4, 4, 4], "hidden": [8]},
    },
    "text": {
        "data": {"name": "text", "root": "text", "length": 9},
        "model": {"name": "lstm", "hidden": 8, "embedding": 4},
    },
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    made, chance = tmp_path_factory.mktemp("spectra"), np.random.default_rng(0)
    x = chance.normal(size=(150, 3))
    np.savetxt(made / "prices.csv", np.column_stack([x, 1e5 * x.sum(1)]), delimiter=",", header="a,b,c,y", comments="")
    for number in range(30):
        (made / "photos" / f"{number % 2}").mkdir(parents=True, exist_ok=True)
        cv2.imwrite(f"{made}/photos/{number % 2}/{number}.png", chance.integers(255, size=(32, 32, 3), dtype=np.uint8))
    (made / "text").mkdir()
    for part in ("train", "valid", "test"):
        (made / "text" / f"{part}.txt").write_text("".join(chance.choice(list("abcde "), 900)))
    (made / "my_spectrum_net.py").write_text(OWN)
    return made


@pytest.fixture
def run_of(folder, monkeypatch):
    """The folder of a finished run; each is trained once."""
    monkeypatch.chdir(folder)
    threads = torch.get_num_threads()

    def find(name):
        if not (folder / "runs" / name / "record.h5").exists():
            usual = {
                "epochs": 1,
                "model": {"name": "mlp", "widths": [16]},
                "data": {"name": "digits", "train_size": 320},
            }
            config = resolve_with_sgd(usual | RUNS[name] | {"run_dir": str(folder / "runs" / name)})
            assert run_rank(config, StopRequest(), progress="none") == 0
        return folder / "runs" / name

    yield find
    torch.set_num_threads(threads)


@pytest.fixture
def command(run_of, capsys):
    def call(name, *words):
        run_dir = run_of(name)
        capsys.readouterr()
        app(["spectrum", str(run_dir), *words], standalone_mode=False)
        return capsys.readouterr()

    return call


@pytest.mark.device_ci
@pytest.mark.parametrize("name", RUNS)
def test_each_kind_of_run_has_the_spectra_of_its_network(name, run_of):
    run_dir = run_of(name)
    before = {path: path.read_bytes() for path in run_dir.rglob("*") if path.is_file()}
    run, model = RunSpectra(run_dir, samples=20), TrainedModel(run_dir).model
    hidden, whole = (
        run.measure([], "analytical", gradients=each, flat=False, memory_gb=1)[0] for each in (False, True)
    )
    inputs = torch.cat([x for x, _ in run.batches])
    layer = "first" if name == "own" else "features"
    values = model.get_submodule("model." * (name == "alrao") + layer)(inputs).detach()
    wanted = spectrum.estimate(values.mean(1) if name == "text" else values).eigenvalues
    assert hidden["layer"] == layer
    assert np.repeat(hidden["estimate"], hidden["count"]) == pytest.approx(wanted, rel=1e-2, abs=1e-7)
    assert sum(whole["count"]) == whole["features"] == sum(each.numel() for each in model.parameters())
    assert 1 < whole["rank"] <= 19
    assert len(whole["count"]) <= 21
    assert name != "pruned" or hidden["features"] < 16
    assert name != "sparse" or whole["dead"] >= sum(int((each == 0).sum()) for each in model.parameters()) > 400
    assert {path: path.read_bytes() for path in run_dir.rglob("*") if path.is_file()} == before


def test_gradients_are_of_the_runs_own_loss_on_standardised_targets(run_of):
    run, model = RunSpectra(run_of("own")), TrainedModel(run_of("own")).model
    x, y = map(torch.cat, zip(*run.batches, strict=True))
    assert float(y.std()) == pytest.approx(1, abs=0.02)
    l1_loss(model(x), y).backward()
    mean = torch.cat(list(run.rows("all", gradients=True))).mean(0)
    torch.testing.assert_close(mean, torch.cat([each.grad.flatten() for each in model.parameters()]))


def test_part_and_seed_choose_the_samples(run_of):
    def inputs(part, seed):
        return torch.cat([x for x, _ in RunSpectra(run_of("digits"), part, 15, seed).batches])

    assert torch.equal(inputs("test", 0), inputs("test", 0))
    assert not any(torch.equal(inputs("test", 0), other) for other in (inputs("test", 1), inputs("train", 0)))


def test_json_numbers_and_figure_agree(command, folder):
    words = "--gradients", "--layer", "head", "--layer", "all", "--samples", "40", "--estimator", "invariant"
    found = json.loads(command("digits", *words, "--json", "--out", "a/b.pdf", "--numbers", "c/d.csv").out)
    assert (folder / found["figure"]).read_bytes().startswith(b"%PDF")
    with (folder / found["numbers"]).open() as file:
        rows = [row for row in csv.DictReader(file) if row["layer"] == "head"]
    head, _ = found["layers"]
    assert [float(row["estimate"]) for row in rows] == head["estimate"]
    assert int(rows[-1]["index"]) + int(rows[-1]["count"]) - 1 == head["features"] == 170
    every = np.sort(np.repeat(head["estimate"], head["count"]))[::-1]
    assert head["trace"] == pytest.approx(sum(head["sample"]))
    assert head["directions_90"] == 1 + np.searchsorted(every.cumsum(), 0.9 * every.sum())


def test_little_memory_is_told_and_changes_nothing(run_of, capsys):
    run = RunSpectra(run_of("digits"), samples=15)
    little, much = (run.measure([], "sample", gradients=True, flat=False, memory_gb=each)[0] for each in (3e-5, 1))
    assert little["sample"] == pytest.approx(much["sample"])
    assert capsys.readouterr().err.count("computed up to 4 times") == 1


def test_layers_are_listed_with_the_same_names_under_alrao(command):
    plain, alrao = (json.loads(command(name, "--list", "--json").out)["layers"] for name in ("digits", "alrao"))
    assert [each["layer"] for each in plain] == [each["layer"] for each in alrao]
    assert "features.1 Linear 16 16 1,040" in " ".join(command("digits", "--list").out.split())


def test_flat_takes_each_position(command):
    found = json.loads(command("text", "--flat", "--json").out)
    assert found["layers"][0]["features"] == 9 * 8


def test_it_works_in_a_process_of_its_own(run_of, environment, tmp_path):
    line = [sys.executable, "-m", "structlearn.jobs", "spectrum", run_of("digits")]
    done = subprocess.run(line, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert "mlp on digits: activations of 320 samples (train)" in done.stdout
    assert (tmp_path / "spectrum.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["--layer", "haed"], r"did you mean 'head'\?\); --list"),
        (["--layer", "pool", "--gradients"], "pool has no trained parameters"),
        (["--samples", "321"], "has 320 samples in the part train"),
        (["--gradients", "--flat"], "--flat: it is for activations"),
        (["--out", "a.txt"], "ends in .png or .pdf"),
        (["--numbers", "a.txt"], "ends in .csv"),
        (["--out", "prices.csv/a/b.png"], "--out: prices.csv is not a writable folder"),
        (["--numbers", "prices.csv/a.csv"], "--numbers: prices.csv is not a writable folder"),
        (["--list", "--numbers", "a.csv", "--seed", "0"], "leave out --seed, --numbers"),
        (["--memory-gb", "nan"], "give 0.01 or more"),
        (["--gradients", "--part", "test", "--estimator", "autoencoder"], "take the estimator analytical"),
    ],
)
def test_bad_input_is_refused(words, told, command):
    with pytest.raises(ConfigError, match=told):
        command("digits", *words)


def test_data_that_have_changed_are_refused(run_of, folder):
    run_dir, table = run_of("prices"), folder / "prices.csv"
    before = table.read_text()
    table.write_text(before + "1,2,3,4\n")
    try:
        with pytest.raises(RunError, match="not those that the run was trained on"):
            RunSpectra(run_dir)
    finally:
        table.write_text(before)


def test_the_command_knows_all_estimators():
    assert list(get_args(Estimator)) == list(ESTIMATOR_TARGETS) == list(spectrum.ESTIMATORS)


def test_the_figure_takes_any_name_and_a_dead_layer():
    dead = {"layer": r"$\a$", "features": 3, "dead": 3, "rank": 0, "sample": [0], "estimate": [0], "count": [3]}
    figure = spectra_figure(
        {"title": "$_$", "of": "activations", "samples": 20, "part": "test", "estimator": "sample", "layers": [dead]}
    )
    assert render_figure(figure, "png").startswith(b"\x89PNG")
    assert figure.axes[0].get_title("left") == r"$\a$: 3 features, 3 dead"


@pytest.mark.device_ci
@pytest.mark.parametrize("name", ["alrao", "pruned", "sparse", "own", "text"])
def test_the_hessian_of_a_run_is_that_of_its_network_and_loss(name, run_of, command):
    said = json.loads(command(name, "--hessian", "1", "--samples", "20", "--json").out)
    network, batches = TrainedModel(run_of(name)), RunSpectra(run_of(name), samples=20).batches
    options = {"loss": network.task().loss, "sparse": name == "sparse", "seed": 1}
    expected = spectrum.hessian_eigenvalues(network.model, batches, 1, **options).eigenvalues
    assert (said["of"], said["layers"][0]["layer"]) == ("hessian", "all")
    assert said["layers"][0]["eigenvalues"] == pytest.approx(expected, rel=1e-3)


def test_the_hessian_of_a_regression_head_is_twice_the_second_moment_of_its_inputs(run_of, command, tmp_path):
    out = command("prices", "--hessian", "3", "--layer", "head", "--numbers", str(tmp_path / "h.csv")).out
    hidden = torch.cat(list(RunSpectra(run_of("prices")).rows("features", gradients=False))).double()
    hidden = torch.nn.functional.pad(hidden, (0, 1), value=1)
    expected = np.linalg.eigvalsh(2 * hidden.T @ hidden / len(hidden))[::-1][:3]
    with (tmp_path / "h.csv").open() as file:
        written = [float(row["eigenvalue"]) for row in csv.DictReader(file)]
    assert written == pytest.approx(expected, rel=1e-4)
    assert out.partition("eigenvalue 3")[2].split()[0] == f"{written[2]:.4g}"
    with pytest.raises(ConfigError, match="head has 17 parameters"):
        command("prices", "--hessian", "18", "--layer", "head")
    with pytest.raises(ConfigError, match="leave out --gradients, --out"):
        command("prices", "--hessian", "1", "--gradients", "--out", "h.png")
