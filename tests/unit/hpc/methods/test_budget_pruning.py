"""Whole runs that prune to a size, in this process."""

import importlib
import math
import shutil
from functools import partial
from pathlib import Path

import pytest
import torch
from devices import DEVICE
from torch.utils.flop_counter import FlopCounterMode

from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.files.record_tables import StructureTable
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.export_model import load_exportable
from structlearn.methods.method import Setting
from structlearn.training.cuts import by_step

SHARE = 0.3
UNCUT = 64 * 32 + 32 + 32 * 24 + 24 + 24 * 10 + 10
TEXT = "".join("abcdefgh"[(i * i // 7 + i // 3) % 8] for i in range(1200))
CASES = {
    "auto, BatchNorm": {"optimizer": {"name": "auto"}, "model": {"batch_norm": True}},
    "Alrao drops heads between cuts": {
        "optimizer": {"name": "alrao", "lr_max": 0.3, "drop_heads_after": 1},
        "pruning": {"until_step": 44},
    },
    "AdamW, accumulation, ema, measurements": {
        "optimizer": {"name": "adam", "lr": 0.01, "decoupled": True, "weight_decay": 0.1},
        "data": {"batch_size": 8},
        "accumulate": 2,
        "ema": {"decay": 0.9},
        "record": {"noise_every": 3, "smoothness_every": 9},
    },
    "prodigy": {"optimizer": {"name": "prodigy"}},
    "Adafactor": {"optimizer": {"name": "torch.optim:Adafactor"}},
    "float16, swa": {"compute": {"precision": "float16", "threads": 1}, "swa": {"start": 0.1}},
    "one epoch, no validation": {"epochs": 1, "data": {"validation": 0}},
    "a stream, by steps": {
        "data": {"name": "budget_runs:stream", "validation": 0, "test": 0, "batch_size": 4},
        "epochs": None,
        "steps": 60,
        "evaluation": {"every_steps": 11},
    },
    "dicts": {
        "data": {"name": "tasks:tagged_texts", "collate": "tasks:pad", "batch_size": 2},
        "model": {"name": "budget_runs:Tagger"},
    },
    "transformers' BERT": {
        "data": {"name": "tasks:texts", "collate": "tasks:pad", "batch_size": 2},
        "model": {"name": "budget_runs:bert", "layers": 2},
        "epochs": 1,
    },
    "carried state": {
        "data": {"name": "text", "root": ".", "length": 9, "batch_size": 5, "carry": True},
        "model": {"name": "lstm", "hidden": 16, "embedding": 6},
    },
}


@pytest.fixture(scope="module")
def runs():
    threads = torch.get_num_threads()
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(Path(__file__).parents[3] / "support")
        yield importlib.import_module("budget_runs")
    torch.set_num_threads(threads)


@pytest.fixture(scope="module")
def whole(runs, tmp_path_factory):
    return runs.BudgetRun(tmp_path_factory.mktemp("whole")).train()


def test_a_run_cuts_on_schedule_without_checkpoints_and_says_what_it_reached(runs, whole):
    size, structure = runs.count_parameters(whole.answer), whole.engine.state.record.structure.state_dict()
    assert 0.95 * SHARE * UNCUT <= size <= SHARE * UNCUT
    assert whole.cuts == whole.pruner.schedule.cuts
    assert len(whole.cuts) > 2
    first, second = whole.pruner.structure.widths.values()
    assert whole.said("budget") == [
        (
            f"after step {whole.cuts[-1]} the model is within its budget: {size:,} parameters, {size / UNCUT:.3g} of "
            f"the uncut model\n  features.1  32 -> {first}\n  features.3  24 -> {second}"
        )
    ]
    assert whole.epochs["parameters"] == [size, size]
    assert "fine_tuning" in repr(structure)
    assert all(int(each.name.split("-")[1]) % 36 == 0 for each in (whole.run_dir / "checkpoints").glob("step-*"))


def test_a_run_that_stops_before_at_and_between_cuts_ends_with_the_same_bits(runs, whole, tmp_path):
    first, second, *_, last = whole.cuts
    for step in (first - 1, first, second - 1, last, last + 1):
        runs.BudgetRun(tmp_path).train(stop_after=step)
    runs.BudgetRun(tmp_path).train().assert_same_bits(whole)


@pytest.mark.parametrize(
    ("name", "pretrained"),
    [(name, False) for name in CASES]
    + [(name, True) for name in ("auto, BatchNorm", "a stream, by steps", "dicts", "carried state")],
)
def test_other_runs_meet_the_budget_and_resume_with_the_same_bits(runs, name, pretrained, tmp_path, monkeypatch):
    if pretrained:
        monkeypatch.setattr(Setting, "is_pretrained", lambda *_: True)
    monkeypatch.chdir(tmp_path)
    for part in ("train", "valid", "test"):
        Path(f"{part}.txt").write_text(TEXT, encoding="utf-8")
    whole = runs.BudgetRun(tmp_path / "whole", **CASES[name]).train()
    whole.assert_within_budget()
    assert whole.pruner.merges == pretrained
    assert all(map(math.isfinite, whole.epochs["train_loss"]))
    runs.BudgetRun(tmp_path / "broken", **CASES[name]).train(stop_after=whole.cuts[-1] - 2)
    runs.BudgetRun(tmp_path / "broken", **CASES[name]).train().assert_same_bits(whole)


def test_flops_are_met_by_torchs_count_and_the_model_can_start_another_run(runs, tmp_path):
    first = runs.small(pruning={"name": "budget", "flops": "2K"}, epochs=1, run_dir=str(tmp_path / "first"))
    assert run_rank(validate_config(first), StopRequest(), progress="none") == 0
    pruned = load_finished_run(tmp_path / "first").model
    with FlopCounterMode(display=False) as counter:
        pruned(torch.zeros(1, 1, 8, 8))
    assert 1900 <= counter.get_total_flops() <= 2000
    model = {"weights": first["run_dir"]}
    second = runs.BudgetRun(tmp_path / "second", model=model, epochs=1)
    inputs = torch.randn(4, 1, 8, 8)
    torch.testing.assert_close(second.parts.model(inputs.to(DEVICE)), pruned(inputs))
    second.train(stop_after=3)
    shutil.rmtree(tmp_path / "first")
    second = runs.BudgetRun(tmp_path / "second", model=model, epochs=1).train()
    assert runs.count_parameters(second.answer) <= SHARE * runs.count_parameters(pruned)


@pytest.mark.parametrize(
    "sections",
    [
        {"optimizer": {"name": "auto"}, "regularizers": [{"name": "targeted_dropout"}]},
        {"optimizer": {"name": "alrao", "lr_max": 0.1}, "ema": {"decay": 0.9}},
    ],
    ids=["auto", "alrao"],
)
def test_a_run_without_some_blocks_resumes_with_the_same_bits(runs, sections, tmp_path):
    sections = runs.DEEP | sections | {"epochs": 1}
    whole = runs.BudgetRun(tmp_path / "whole", **sections).train()
    assert 0 in whole.pruner.structure.widths.values()
    assert 0.9 < whole.epochs["parameters"][-1] / whole.pruner.limit.limits[0] <= 1
    runs.BudgetRun(tmp_path / "broken", **sections).train(stop_after=whole.cuts[-1] + 1)
    runs.BudgetRun(tmp_path / "broken", **sections).train().assert_same_bits(whole)


def test_a_model_without_some_blocks_heads_and_channels_starts_another_run(runs, tmp_path):
    first = runs.small(**runs.DEEP, epochs=1, compute={"threads": 1}, run_dir=str(tmp_path / "first"))
    assert run_rank(validate_config(first), StopRequest(), progress="none") == 0
    model = runs.DEEP["model"] | {"weights": first["run_dir"]}
    second = runs.BudgetRun(tmp_path / "second", **runs.DEEP | {"model": model}, pruning={"parameters": 0.7}, epochs=1)
    inputs, pruned = torch.randn(4, 1, 8, 8), load_finished_run(tmp_path / "first").model
    torch.testing.assert_close(second.parts.model.eval()(inputs.to(DEVICE)), pruned(inputs))
    second.parts.model.train()
    assert runs.count_parameters(second.train().answer) <= 0.7 * runs.count_parameters(pruned)


def test_a_run_says_once_which_units_it_cannot_prune(runs, tmp_path, capsys, caplog):
    sections = runs.small(model={"name": "budget_runs:PartlyRigid"}, epochs=1, run_dir=str(tmp_path))
    assert run_rank(validate_config(sections), StopRequest(), progress="none") == 0
    assert (capsys.readouterr().err + caplog.text).count("the units of rigid are not pruned") == 1
    model = load_finished_run(tmp_path).model
    assert model.rigid.out_features == 4
    assert model.free.out_features < 64


def test_epochs_above_the_budget_are_neither_selected_nor_counted_by_early_stopping(runs, tmp_path):
    pruning = {"parameters": 0.05, "until_step": 100}
    stopping = {"patience": 1, "min_delta": 100.0}
    run = runs.BudgetRun(tmp_path, pruning=pruning, epochs=6, early_stopping=stopping).train()
    run.assert_within_budget()
    assert (run.engine.state.progress.ended_by, run.engine.state.progress.epoch) == ("early_stopping", 4)
    assert max(run.epochs["valid_accuracy"][:2]) > run.engine.state.record.selected_row()["valid_accuracy"]


def test_more_epochs_keep_the_schedule_and_fewer_still_meet_the_budget(runs, whole, tmp_path):
    runs.BudgetRun(tmp_path / "longer").train(stop_after=1)
    assert runs.BudgetRun(tmp_path / "longer", epochs=3).train().cuts == whole.cuts
    pruning = {"until_step": 200}
    runs.BudgetRun(tmp_path / "shorter", pruning=pruning, epochs=9).train(stop_after=41)
    with pytest.raises(ConfigError, match="epochs: "):
        runs.BudgetRun(tmp_path / "shorter", pruning=pruning, epochs=1)
    shorter = runs.BudgetRun(tmp_path / "shorter", pruning=pruning, epochs=2).train()
    shorter.assert_within_budget()
    assert shorter.cuts[-1] < 60


def test_larger_batches_keep_the_cuts_at_their_places_in_the_epoch(runs, whole, tmp_path):
    runs.BudgetRun(tmp_path).train(stop_after=whole.cuts[0])
    run = runs.BudgetRun(tmp_path, data={"batch_size": 32}).train()
    run.assert_within_budget()
    assert run.cuts[-1] == whole.cuts[-1] // 2


def test_a_run_that_ends_or_waits_above_its_budget_says_so(runs, tmp_path):
    stopped = runs.BudgetRun(tmp_path / "callback", callbacks=[{"name": "counting:Stop", "step": 2}]).train()
    assert stopped.said("the model is above its budget of 937 parameters, 0.3 of the uncut model")
    paused = runs.BudgetRun(tmp_path / "rung", pruning={"until_step": 50})
    paused.parts.rung = 1
    assert paused.engine.run(paused) == "stopped"
    assert paused.said("before its last cut, after step 50")
    assert "above its budget" in load_exportable(stopped.run_dir).notes[0]


@pytest.mark.parametrize(
    "sections",
    [
        {"optimizer": {"name": "alrao"}},
        {"pruning": {"name": "shrinknets", "target": {"parameters": SHARE}}},
        {"regularizers": [{"name": "variational"}]},
    ],
    ids=["heads", "switches", "deviations"],
)
def test_the_recorded_size_is_that_of_the_export(runs, sections, tmp_path):
    run = runs.BudgetRun(tmp_path, epochs=1, **sections).train()
    exported = load_exportable(tmp_path)
    with FlopCounterMode(display=False) as counter:
        exported.model(torch.zeros(1, 1, 8, 8))
    assert run.epochs["flops"] == [counter.get_total_flops()]
    assert run.epochs["parameters"] == [runs.count_parameters(exported.model)]
    assert not any("budget" in note for note in exported.notes)


def test_a_model_to_which_scalp_has_added_batch_norms_passes_its_widths_on(runs, tmp_path):
    pruning, threads = {"name": "scalp", "target": {"parameters": SHARE}}, {"threads": 1}
    first = runs.small(pruning=pruning, epochs=1, compute=threads, run_dir=str(tmp_path / "first"))
    assert run_rank(validate_config(first), StopRequest(), progress="none") == 0
    second = runs.BudgetRun(tmp_path / "second", model={"weights": first["run_dir"]}, epochs=1)
    inputs = torch.randn(4, 1, 8, 8)
    torch.testing.assert_close(
        second.parts.model(inputs.to(DEVICE)), load_finished_run(tmp_path / "first").model(inputs)
    )


def test_a_budget_above_the_uncut_model_cuts_nothing_and_says_so(runs, tmp_path):
    run = runs.BudgetRun(tmp_path, pruning={"name": "budget", "parameters": "1M"}, epochs=1).train()
    assert "so nothing is cut" in run.parts.training.cuts.start_messages()[0][1]
    assert (run.cuts, runs.count_parameters(run.answer)) == ([], UNCUT)


def test_the_model_is_compiled_only_at_its_final_size(runs, tmp_path, monkeypatch):
    sizes = set()

    def note_size(call, *inputs):
        model = call if isinstance(call, torch.nn.Module) else inputs[0]
        sizes.add(runs.count_parameters(model))
        return call(*inputs)

    monkeypatch.setattr(torch, "compile", lambda call: partial(note_size, call))
    monkeypatch.setattr(torch.compiler, "reset", lambda: None)
    run = runs.BudgetRun(tmp_path, epochs=1, compute={"compile": True, "threads": 1}).train()
    assert sizes == {runs.count_parameters(run.answer)}


def test_long_stretches_between_cuts_are_compiled_also_after_a_resume(runs, tmp_path, monkeypatch):
    graphs = []

    def backend(graph, inputs):
        if not torch.is_grad_enabled():
            return graph
        assert not any(isinstance(value, torch.SymInt) for value in inputs)
        return lambda *arguments: graphs.append(graph) or graph(*arguments)

    monkeypatch.setattr(by_step, "MIN_COMPILED_STEPS", 4)
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=backend))
    # The cuts follow the steps 2, 7 and 12, which ends the first epoch.
    sections = {"data": {"train_size": 192}, "pruning": {"until_step": 12}, "compute": {"compile": True, "threads": 1}}
    whole = runs.BudgetRun(tmp_path / "whole", **sections).train()
    assert (len(graphs), len(set(graphs))) == (22, 3)
    graphs.clear()
    runs.BudgetRun(tmp_path / "resumed", **sections).train(stop_after=6)
    runs.BudgetRun(tmp_path / "resumed", **sections).train().assert_same_bits(whole)
    assert len(graphs) == 22


@pytest.mark.parametrize("compiles", [False, True])
@pytest.mark.cpu("the fault is in a kernel of the CPU")
def test_a_narrow_strided_convolution_is_neither_channels_last_nor_compiled(runs, compiles, tmp_path, monkeypatch):
    """The backward pass of torch 2.16 would corrupt the heap."""
    monkeypatch.setattr(torch, "compile", lambda _: None)
    monkeypatch.setattr(torch.compiler, "reset", lambda: None)
    compute = {"channels_last": True, "compile": compiles, "threads": 1}
    run = runs.BudgetRun(
        tmp_path, model={"name": "budget_runs:Shortcut"}, pruning={"parameters": 0.9}, epochs=1, compute=compute
    )
    formats = set()

    def note(_layer, inputs, output):
        if output.requires_grad and 1 < inputs[0].shape[1] < 8:
            formats.add(output.is_contiguous())

    run.parts.model.down.register_forward_hook(note)
    run.train().assert_within_budget()
    assert formats == {True}
    assert len(run.said("the model trains uncompiled")) == compiles


@pytest.mark.parametrize(
    ("sections", "message"),
    [
        ({"pruning": {"name": "budget"}}, "pruning: no size is given"),
        ({"pruning": {"flops": 0.5}}, "pruning: got flops and parameters"),
        ({"pruning": {"until_step": 9}, "steps": 9}, "pruning.until_step: got 9, but the run has 9"),
        (
            {"model": {"name": "mlp", "norm": "layer"}, "pruning": {"units": ["channels"]}},
            "pruning.name: budget removes units",
        ),
        ({"pruning": {"units": ["layers"]}}, "pruning.units: got .* one or more of: channels, heads, width, blocks"),
        ({"pruning": {"units": ["blocks"]}}, "pruning.units: got .* weighed by the channels or heads in it"),
        ({"pruning": {"name": "norm", "units": ["heads", "blocks"]}}, "cannot remove blocks; .* or use budget"),
        ({"sparsity": {"name": "snip"}}, "each of .* decides which units go"),
    ],
)
def test_mistakes_are_refused_without_a_model(runs, sections, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        check_config(validate_config(runs.small(**sections, run_dir=str(tmp_path))), 1, 1)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"parameters": 50}, r"^pruning\.parameters: 50 parameters cannot be reached: .* has 87 parameters"),
        ({"until_step": 72}, r"^pruning\.until_step: it is 72, but there are 72 steps"),
    ],
)
def test_what_the_model_or_data_rule_out_is_refused_and_leaves_the_folder_usable(runs, options, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        runs.BudgetRun(tmp_path, pruning=options)
    check_config(validate_config(runs.small(run_dir=str(tmp_path))), 1, 1)


def test_a_second_head_works_after_a_resumed_run(runs, tmp_path):
    model = {"name": "budget_runs:TwoHeads"}
    assert runs.BudgetRun(tmp_path, model=model).train(stop_after=15).cuts
    runs.BudgetRun(tmp_path, model=model).train().assert_within_budget()
    assert load_finished_run(tmp_path).model(torch.zeros(2, 64), other=True).shape == (2, 3)


def test_the_record_takes_sets_that_an_earlier_release_did_not_find():
    table = StructureTable()
    table.append({"experts.1": 8}, "pruning", "0" * 16, 0)
    table.arrays()
    table.append({"experts.0": 16, "experts.1": 4}, "pruning", "1" * 16, 0)
    assert table.arrays()["widths"].tolist() == [[16, 8], [16, 4]]
