"""What trains also evaluates, saves and resumes, without further copies."""

import gc

import pytest
import torch

from structlearn.hpc import run
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.files.checkpoints import mapped_tensors
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.run import train_run
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.state import selected_weights
from tests.support.mappings import mapping_of

MODEL = {"name": "mlp", "widths": [256] * 6}
FROZEN = MODEL | {"freeze": ["features.*"]}


def train_steps(run_dir, steps, **values):
    values = {"data": {"name": "digits", "batch_size": 2}, "evaluation": {"every_steps": 2, "samples": 40}, **values}
    config = validate_config({"run_dir": str(run_dir), "steps": steps, "optimizer": {"name": "auto"}, **values})
    train_run(config, SingleProcess(), StopRequest(), progress="none")


def test_a_resumed_run_shares_its_frozen_weights_with_its_earlier_checkpoints(tmp_path):
    train_steps(tmp_path, 2, model=FROZEN)
    before = load_finished_run(tmp_path).model.features.state_dict()
    train_steps(tmp_path, 4, model=FROZEN)
    older, newer = sorted(tmp_path.glob("checkpoints/*/frozen.h5"))
    assert older.samefile(newer)
    assert newer.with_name("shared.h5").stat().st_size < newer.stat().st_size / 8
    torch.testing.assert_close(load_finished_run(tmp_path).model.features.state_dict(), before, rtol=0, atol=0)


@pytest.fixture
def in_file(monkeypatch):
    monkeypatch.setattr(selected_weights, "MIN_BYTES", 0)
    monkeypatch.setattr(mapped_tensors, "MIN_BYTES", 1000)


@pytest.mark.cpu
@pytest.mark.usefixtures("in_file")
def test_a_better_model_writes_only_those_frozen_weights_that_have_changed(tmp_path, monkeypatch):
    train_epoch, copies = Engine._train_epoch, []

    def spoil_and_train(engine):
        copies.append(engine.state.selected_weights)
        if engine.state.progress.epoch == 1:
            next(engine.components.model.parameters()).zero_()
        return train_epoch(engine)

    monkeypatch.setattr("structlearn.hpc.state.run_state.RunState._is_best", lambda *_: True)
    monkeypatch.setattr(Engine, "_train_epoch", spoil_and_train)
    train_steps(tmp_path, 6, model=FROZEN)
    _, first, second = copies
    changed, *same = [name for name in first if name.startswith("features.") and name.endswith("weight")]
    assert first[changed].any()
    assert not second[changed].any()
    assert all(second[name] is first[name] for name in same)


@pytest.mark.cpu
@pytest.mark.usefixtures("in_file")
@pytest.mark.parametrize("resumes", [False, True])
def test_the_best_model_is_in_a_file_and_survives_a_change_of_frozen_weights(resumes, tmp_path, monkeypatch):
    train_epoch, best = Engine._train_epoch, {}

    def spoil_and_train(engine):
        if engine.state.progress.epoch == 1:
            best.update({name: value.clone() for name, value in engine.state.selected_weights.items()})
            name, weight = next(engine.components.model.named_parameters())
            assert mapping_of(engine.state.selected_weights[name]).path.startswith(str(tmp_path))
            weight.zero_()
            monkeypatch.setattr("structlearn.hpc.state.run_state.RunState._is_best", lambda *_: False)
        return train_epoch(engine)

    monkeypatch.setattr(Engine, "_train_epoch", spoil_and_train)
    for steps in (2, 4) if resumes else (4,):
        train_steps(tmp_path, steps, model=FROZEN)
    torch.testing.assert_close(dict(load_finished_run(tmp_path).model.state_dict()), best, rtol=0, atol=0)


def tied_model():
    model = torch.nn.Sequential(torch.nn.Flatten(), *(torch.nn.Linear(64, width) for width in (64, 64, 10)))
    model[2].weight = model[1].weight
    return model


def test_a_resumed_best_model_holds_tied_weights_once(tmp_path, monkeypatch):
    model, train_epoch, best = {"name": f"{__name__}:tied_model"}, Engine._train_epoch, {}

    def note_and_train(engine):
        best.update(engine.state.selected_weights)
        return train_epoch(engine)

    train_steps(tmp_path, 2, model=model)
    saved = dict(load_finished_run(tmp_path).model.state_dict())
    monkeypatch.setattr(Engine, "_train_epoch", note_and_train)
    train_steps(tmp_path, 4, model=model)
    assert best["2.weight"] is best["1.weight"]
    torch.testing.assert_close(best, saved, rtol=0, atol=0)


@pytest.mark.gpu
def test_auto_trains_cuts_and_resumes_alike_with_its_last_good_state_on_the_host(tmp_path, monkeypatch):
    monkeypatch.setattr("structlearn.schedule_free.auto_rate.SNAPSHOT_EVERY", 2)
    end_epoch, found = Engine._end_epoch, {}

    def recover_and_end(engine):
        average = engine.components.training.average
        average.recover()
        assert {value.device.type for value in average.values.values()} == {place}
        found[place] = {name: value.cpu() for name, value in engine.components.model.state_dict().items()}
        end_epoch(engine)

    monkeypatch.setattr(Engine, "_end_epoch", recover_and_end)
    values = {"model": {"name": "mlp", "widths": [32]}, "pruning": {"name": "budget", "flops": 0.5}}
    for place, entries in (("cuda", 1 << 30), ("cpu", 0)):
        monkeypatch.setattr("structlearn.schedule_free.last_good_state.MIN_OFFLOADED", entries)
        for steps in (16, 32):
            train_steps(tmp_path / place, steps, evaluation={"every_steps": 16}, **values)
    torch.testing.assert_close(found["cpu"], found["cuda"], rtol=0, atol=0)


@pytest.mark.gpu
@pytest.mark.parametrize("model", [MODEL, FROZEN], ids=["trained", "frozen"])
def test_no_phase_needs_much_more_device_memory_than_a_step(model, tmp_path, monkeypatch):
    peaks = {}

    def watch(owner, name):
        function = getattr(owner, name)

        def measured(*arguments):
            torch.cuda.reset_peak_memory_stats()
            result = function(*arguments)
            peaks[name] = torch.cuda.max_memory_allocated() - base
            return result

        monkeypatch.setattr(owner, name, measured)

    watch(Engine, "_train_until_pause")
    watch(Engine, "_end_epoch")
    watch(run, "restore_checkpoint")
    for steps, exchange in ((2, "none"), (4, "sync")):  # another exchange merges the saved ranks
        gc.collect()
        base = torch.cuda.memory_allocated()
        train_steps(tmp_path, steps, model=model, exchange={"name": exchange})
    assert max(peaks["_end_epoch"], peaks["restore_checkpoint"]) <= 1.15 * peaks["_train_until_pause"]
