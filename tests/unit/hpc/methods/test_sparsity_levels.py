"""Whole sparse runs, in this process: what they keep, record, write, refuse, and end with."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from structlearn.analysis import load
from structlearn.analysis.plots.sparsity_levels import levels
from structlearn.analysis.report import report
from structlearn.hpc import data
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.frozen_config import check_can_resume, freeze_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.data.calibration_batch import saliency_batch_indices
from structlearn.hpc.engine import Engine
from structlearn.hpc.methods.signal_propagation import measure_propagation
from structlearn.hpc.rank import run_rank
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained import export_model
from structlearn.hpc.trained.score_samples import evaluate
from structlearn.jobs.sweep.file.halving_rule import Halving
from tests.support.identical import differences
from tests.support.with_sgd import resolve_with_sgd

DIGITS = {"epochs": 2, "model": {"name": "mlp", "widths": [32, 16]}, "data": {"name": "digits", "batch_size": 64}}
WEIGHTS = 64 * 32 + 32 * 16 + 16 * 10
TICKET = {"name": "ticket", "rate": 0.7, "rounds": 2}


@pytest.fixture(autouse=True)
def _torch_as_before():
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def config_of(run_dir, **sections):
    return resolve_with_sgd({**DIGITS, **sections, "run_dir": str(run_dir)})


def train(run_dir, capsys, **sections):
    """(the JSON summary, what was shown, the records)."""
    assert run_rank(config_of(run_dir, **sections), StopRequest(), progress="plain", as_json=True) == 0
    said = capsys.readouterr()
    return json.loads(said.out.splitlines()[-1]), said.err, load(run_dir)


class After:
    """Asks a run to stop after so many steps."""

    def __init__(self, steps):
        self.left = steps

    @property
    def requested(self):
        self.left -= 1
        return self.left <= 0


def engine_of(run_dir, stop, **sections):
    config = config_of(run_dir, **sections)
    freeze_config(config)
    engine = Engine(build_components(config, SingleProcess(), stop, lambda _: None))
    if (loaded := engine.components.checkpoints.load()) is not None:
        restore_checkpoint(engine, loaded)
    return engine


@pytest.mark.parametrize("optimizer", ["sgd", "alrao"])
@pytest.mark.parametrize("name", ["snip", "magnitude", "random"])
def test_a_run_keeps_its_share_learns_and_exports_a_smaller_network(name, optimizer, tmp_path, capsys):
    sections = {
        "sparsity": {"name": name, "share": 0.85, "scope": "layer" if name == "magnitude" else "global"},
        "optimizer": {"name": optimizer},
        "epochs": 8,
    }
    summary, shown, records = train(tmp_path / "run", capsys, **sections)
    assert (summary["weights"], summary["weights_kept"]) == (WEIGHTS, 408)
    assert "408 of 2,720 weights are kept (15 %)" in shown
    assert summary["test_accuracy"] > 0.25
    assert list(records.sparsity["layer"]) == ["features.1", "features.3", "head"]
    model = export_model.load_exportable(tmp_path / "run").model
    weights = [each for each in model.parameters() if each.dim() == 2]
    assert [int(each.count_nonzero()) for each in weights] == list(records.sparsity["live"])
    assert sum(each.numel() for each in weights) < WEIGHTS
    masks = load_file(tmp_path / "run" / "masks" / "level-00.safetensors")
    assert sum(int(each.sum()) for each in masks.values()) == 408
    assert evaluate(tmp_path / "run")["test_accuracy"] == pytest.approx(
        summary["test_accuracy"], abs=0.1 * (optimizer == "alrao")
    )


def test_snip_scores_by_ten_samples_of_each_class():
    dataset = data.load_dataset(config_of("run").data, 0)
    batches = saliency_batch_indices(dataset, 32, seed=0)
    assert [len(each) for each in batches] == [25] * 4
    assert np.bincount(dataset.train.targets[np.unique(batches)]).tolist() == [10] * 10


@pytest.mark.parametrize("task", ["regression", "text"])
def test_other_tasks_are_pruned(task, tmp_path, capsys):
    if task == "text":
        for part in ("train", "valid", "test"):
            (tmp_path / f"{part}.txt").write_text("to be or not to be, that is the question. " * 300)
        sections = {"data": {"name": "text", "root": str(tmp_path), "batch_size": 7}}
        sections["model"] = {"name": "lstm", "hidden": 8, "embedding": 8}
    else:
        x = np.random.default_rng(0).normal(size=(400, 6))
        np.savez(tmp_path / "a.npz", x=x, y=x[:, 0] * 3)
        sections = {"data": {"name": "tabular", "root": str(tmp_path / "a.npz"), "task": "regression"}}
    summary, _, _ = train(tmp_path / "run", capsys, sparsity={"share": 0.5, "rounds": 2}, **sections)
    assert summary["weights_kept"] == summary["weights"] // 2
    assert summary["test_loss"] < 3


def test_each_level_of_a_ticket_is_a_fresh_run_with_its_mask(tmp_path, capsys):
    common = {
        "schedule": {"name": "cosine", "warmup_epochs": 0.5}, "optimizer": {"name": "adam", "lr": 0.01},
        "ema": {"decay": 0.9}, "regularizers": [{"name": "input_noise"}],
    }  # fmt: skip
    summary, shown, ticket = train(tmp_path / "ticket", capsys, sparsity=TICKET, **common)
    assert "level 2 of 2: " in shown
    assert "epoch 6/6" in shown
    assert list(ticket.sparsity["epoch"].unique()) == [1, 3, 5]
    assert summary.get("answer_epoch", 6) > 4
    assert ticket.epochs["parameters"].iloc[-1] < ticket.epochs["parameters"].iloc[0]
    for level in range(3):
        mask = {"name": "mask", "file": str(tmp_path / "ticket" / "masks" / f"level-{level:02d}.safetensors")}
        _, _, fresh = train(tmp_path / str(level), capsys, sparsity=mask if level else None, **common)
        for column in ("train_loss", "valid_loss", "lr", "parameters"):
            assert list(fresh.epochs[column]) == list(ticket.epochs[column][2 * level : 2 * level + 2])
    found = levels(ticket)
    assert list(found["kept"]) == list(ticket.sparsity.groupby("level")["kept"].sum() / WEIGHTS)
    for row in found.itertuples():
        own = ticket.epochs[2 * row.level : 2 * row.level + 2].reset_index()
        best = own["valid_loss"].idxmin()
        assert (row.epoch, row.step, row.test_accuracy) == (best + 1, 20 * (best + 1), own["test_accuracy"][best])


@pytest.mark.parametrize(
    "sections",
    [
        {"sparsity": {**TICKET, "rewind": 9}, "schedule": {"name": "plateau", "patience": 0}},
        {"sparsity": {**TICKET, "rescale": True}, "optimizer": {"name": "alrao"}, "ema": {}},
        {"sparsity": {"share": 0.8}, "optimizer": {"name": "alrao", "drop_heads_after": 1}},
        {"sparsity": {"share": 0.95}, "model": {"name": "resnet18", "width": 0.0625}, "epochs": 1},
    ],
    ids=["rewound", "alrao", "one head", "snip"],
)
def test_a_run_that_is_stopped_again_and_again_ends_with_the_same_bits(sections, tmp_path):
    if "model" not in sections:
        sections = {"data": {**DIGITS["data"], "train_size": 640}, **sections}  # ten steps an epoch
    assert engine_of(tmp_path / "whole", StopRequest(), **sections).run(SilentDisplay()) == "done"
    starts = 1
    while engine_of(tmp_path / "parts", After(7), **sections).run(SilentDisplay()) == "stopped":
        starts += 1
    assert starts > 2
    assert differences(tmp_path / "whole", tmp_path / "parts") == []
    for file in (tmp_path / "whole" / "masks").iterdir():
        assert file.read_bytes() == (tmp_path / "parts" / "masks" / file.name).read_bytes()


def test_a_ticket_rewinds_to_the_weights_of_that_step(tmp_path):
    plain = engine_of(tmp_path / "plain", After(9))
    plain.run(SilentDisplay())
    ticket = engine_of(tmp_path / "ticket", After(25), sparsity={**TICKET, "rewind": 9})
    ticket.run(SilentDisplay())
    start = ticket.components.training.sparsifier.state_dict()["values"]
    assert all(torch.equal(start[name], each) for name, each in plain.components.model.named_parameters())


def test_a_ticket_goes_on_with_levels_of_fewer_steps_than_it_was_rewound_to(tmp_path, capsys):
    sparsity = {**TICKET, "rewind": 25}
    engine_of(tmp_path / "run", After(45), sparsity=sparsity).run(SilentDisplay())
    _, _, records = train(tmp_path / "run", capsys, sparsity=sparsity, data={"name": "digits", "batch_size": 128})
    found = levels(records)
    assert list(found["step"] / found["epoch"]) == [20, 10, 10]


def test_the_signal_report_is_of_the_pruned_network(tmp_path):
    model = {"name": "mlp", "widths": [64] * 12}
    found = {
        rescale: measure_propagation(
            config_of(tmp_path, model=model, sparsity={"name": "random", "share": 0.7, "rescale": rescale}), print
        )
        for rescale in (True, False)
    }
    assert not found[True].warnings
    assert found[False].warnings


def test_the_guard_is_told_and_recorded(tmp_path, capsys):
    _, shown, records = train(tmp_path / "run", capsys, sparsity={"name": "random", "share": 0.998}, epochs=1)
    assert "no path was left through every layer, so one is kept in features.3, head; pruning left no" in shown
    assert records.sparsity["guarded"].sum() > 0
    assert (records.sparsity["live"] > 0).all()


def test_the_report_has_a_line_for_each_method(tmp_path, capsys):
    for share in (0.5, 0.9):
        train(tmp_path / "runs" / str(share), capsys, sparsity={"name": "snip", "share": share})
    train(tmp_path / "runs" / "ticket", capsys, sparsity=TICKET)
    train(tmp_path / "runs" / "dense", capsys)
    assert 'id="sparsity"' in report(tmp_path / "runs", tmp_path / "out", figure=["sparsity"]).read_text()
    rows = (tmp_path / "out" / "sparsity.csv").read_text().splitlines()[1:]
    assert sorted(row.partition(",")[0].strip('"') for row in rows) == ["snip"] * 2 + ["ticket"] * 3


# --- mistakes ------------------------------------------------------------------------------------------


def test_a_run_without_sparsity_has_the_identity_that_it_had():
    assert compute_run_id(resolve_with_sgd({})) == "e1e61b3d5259"


@pytest.mark.parametrize(
    ("sections", "told"),
    [
        ({"sparsity": {"share": 99}}, "sparsity.share"),
        ({"sparsity": {"name": "lottery"}}, "sparsity.name"),
        ({"sparsity": {}, "pruning": {"name": "norm"}}, "take one of them"),
        ({"sparsity": {**TICKET, "share": 0.5}}, "two decide the third"),
        ({"sparsity": TICKET, "early_stopping": {}}, "has all epochs"),
        ({"sparsity": TICKET, "optimizer": {"name": "alrao", "drop_heads_after": 1}}, "with all output layers"),
        ({"sparsity": TICKET, "compute": {"fault_tolerance": "shrink"}}, "cannot follow the levels"),
        ({"sparsity": {"name": "mask", "file": "none.safetensors"}}, "there is no file"),
        ({"sparsity": {"name": "mask", "file": __file__}}, "give a file that ends in .safetensors"),
    ],
)
def test_mistakes_are_told_before_a_rank_starts(sections, told, tmp_path):
    with pytest.raises(ConfigError, match=told):
        check_config(config_of(tmp_path / "run", **sections), 1, 1)


@pytest.mark.parametrize(
    ("sparsity", "told"),
    [
        ({**TICKET, "rewind": 40}, "a level has 40 steps"),
        ({"layers": ["tail"]}, "unknown layer to prune 'tail'"),
        ({"name": "mask", "file": "text.safetensors"}, "cannot be read"),
        ({"name": "mask", "file": "other.safetensors"}, "give masks of a network of the same sizes"),
    ],
)
def test_mistakes_are_told_before_the_first_step(sparsity, told, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("text.safetensors").write_text("no tensors")
    save_file({"head": torch.ones(10, 17)}, "other.safetensors")
    with pytest.raises(ConfigError, match=told):
        engine_of(tmp_path / "run", StopRequest(), sparsity=sparsity).run(SilentDisplay())


def test_the_levels_of_a_ticket_keep_their_length_and_are_not_halved(tmp_path):
    engine_of(tmp_path / "run", After(50), sparsity=TICKET).run(SilentDisplay())
    with pytest.raises(ConfigError, match="each level of the ticket"):
        check_can_resume(config_of(tmp_path / "run", sparsity=TICKET, epochs=9))
    check_can_resume(config_of(tmp_path / "run", sparsity=TICKET, accumulate=2))
    assert "leave halving out" in next(Halving(from_epochs=1).problems([config_of("run", sparsity=TICKET)]))
