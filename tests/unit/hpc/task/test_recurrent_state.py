"""Texts whose state is carried on: as one long pass would compute it, and through stops."""

from types import SimpleNamespace

import pytest
import torch
from devices import DEVICE

from structlearn.hpc import data
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.frozen_config import freeze_config, resolve_run_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import resolve_config, validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.task.recurrent_state import RecurrentState

TEXT = "".join("abcdefgh"[(i * i // 7 + i // 3) % 8] for i in range(4000))


def values(folder, **sections):
    folder.mkdir(exist_ok=True)
    for name, text in {"train": TEXT, "valid": TEXT[:1300], "test": TEXT[700:2100]}.items():
        (folder / f"{name}.txt").write_text(text, encoding="utf-8")
    return {
        "data": {"name": "text", "root": str(folder), "length": 9, "batch_size": 5}, "run_dir": str(folder / "run"),
        "model": {"name": "lstm", "hidden": 8, "embedding": 6}, "epochs": 2, "record": {"every_steps": 1},
        "compute": {"device": DEVICE.type, "threads": 1}, "optimizer": {"name": "adam"}, **sections,
    }  # fmt: skip


def engine_of(given, stop=None):
    config = resolve_run_config(given)
    check_config(config, 1, 1)
    freeze_config(config)
    engine = Engine(build_components(config, SingleProcess(), stop or SimpleNamespace(requested=False), lambda _: None))
    if (loaded := engine.components.checkpoints.load()) is not None:
        restore_checkpoint(engine, loaded)
    return engine


def test_an_epoch_is_one_long_pass_at_each_place_of_the_text(tmp_path):
    engine = engine_of(values(tmp_path))
    model, feed = engine.components.model.eval(), engine.components.loader
    batches = list(feed.epoch_batches(1))
    assert len(batches) == feed.steps_per_epoch
    call = RecurrentState(model).wrap(model)
    x, y = (torch.cat(each, 1) for each in zip(*batches, strict=True))
    assert torch.equal(x[:, 1:], y[:, :-1])
    with torch.no_grad():
        torch.testing.assert_close(torch.cat([call(inputs) for inputs, _ in batches], 1), model(x))
        torch.testing.assert_close(model(batches[1][0]), model(x[:, 9:18].clone())), "a plain call starts from zeros"


def test_the_score_is_that_of_long_passes(tmp_path):
    engine = engine_of(values(tmp_path))
    model, dataset = engine.components.model.eval(), data.load_dataset(engine.components.config.data, 0)
    count = len(dataset.valid)
    half = -(-count // 2)
    assert 2 * 64 <= count < 3 * 64, "two stretches"
    total = 0.0
    for part in (slice(half), slice(half, count)):
        x, y = dataset.valid.inputs[part].flatten().to(DEVICE), dataset.valid.targets[part].flatten().to(DEVICE)
        total += torch.nn.functional.cross_entropy(model(x[None])[0], y, reduction="sum").item()
    assert engine._evaluate("valid").loss == pytest.approx(total / dataset.valid.targets.numel(), rel=1e-5)


@pytest.mark.parametrize(
    "sections",
    [
        {},
        {"accumulate": 2, "compute": {"device": DEVICE.type, "threads": 1, "precision": "bfloat16"}},
        {"optimizer": {"name": "alrao", "heads": 3}},
        {"pruning": {"name": "norm", "threshold": 1.0}},
    ],
    ids=["plain", "bfloat16", "Alrao", "cut"],
)
def test_a_stopped_and_resumed_run_ends_bit_identical(sections, tmp_path):
    sections = {"data": values(tmp_path)["data"] | {"train_size": 120}, **sections}  # 24 batches an epoch
    whole = engine_of(values(tmp_path / "whole", **sections))
    assert whole.run(SilentDisplay()) == "done"
    state, steps = "stopped", 0
    while state == "stopped":
        stop = SimpleNamespace(requested=False)
        engine = engine_of(values(tmp_path / "broken", **sections), stop)
        assert engine.state.progress.step == steps
        before = engine.components.callbacks.after_step

        def after_step(step, before=before, stop=stop, steps=steps):
            before(step)
            stop.requested = step >= steps + 9

        engine.components.callbacks.after_step = after_step
        state, steps = engine.run(SilentDisplay()), engine.state.progress.step
    assert whole.state.record["steps"].columns == engine.state.record["steps"].columns
    assert whole.state.record["epochs"].columns["test_loss"] == engine.state.record["epochs"].columns["test_loss"]
    for one, other in zip(whole.components.model.parameters(), engine.components.model.parameters(), strict=True):
        assert torch.equal(one, other)


def test_cells_that_are_gone_leave_no_state(tmp_path):
    """Ranks at their own speed may be amid their texts when the network is cut."""
    engine = engine_of(values(tmp_path, epochs=1, pruning={"name": "norm", "threshold": 1.0}))
    assert engine.run(SilentDisplay()) == "done"
    assert engine.components.training.version == 1
    assert engine.state.recurrent_state.state_dict() == []


def test_batches_of_another_size_start_anew_within_an_epoch(tmp_path):
    """With `accumulate`, there are as many steps as before."""
    given = values(tmp_path, accumulate=2)
    stop = SimpleNamespace(requested=False)
    engine = engine_of(given, stop)
    engine.components.callbacks.after_step = lambda step: setattr(stop, "requested", step >= 5)
    assert engine.run(SilentDisplay()) == "stopped"
    again = engine_of({**given, "accumulate": 1, "data": {**given["data"], "batch_size": 10}})
    assert again.state.progress.step == engine.state.progress.step > 0
    assert again.run(SilentDisplay()) == "done"


def test_a_part_of_the_text_is_one_piece(tmp_path):
    config = resolve_config(values(tmp_path) | {"data": values(tmp_path)["data"] | {"train_size": 50}})
    train = data.load_dataset(config.data, 0).train
    assert len(train) == 50
    assert torch.equal(train.inputs.flatten()[1:], train.targets.flatten()[:-1])


def test_the_state_is_carried_by_default_and_earlier_runs_go_on_without():
    plain = {"data": {"name": "text", "root": "ptb"}, "model": {"name": "lstm"}}
    assert resolve_config(plain).data.carry
    assert not resolve_config({**plain, "model": {"name": "mine:net"}}).data.carry
    assert compute_run_id(validate_config(plain)) == "9c195324d474" != compute_run_id(resolve_config(plain, 10))
    carried = validate_config({**plain, "data": {**plain["data"], "carry": True}, "model": {"name": "mine:net"}})
    with pytest.raises(ConfigError, match=r"data\.carry: true is for the state of model\.name: lstm"):
        check_config(carried, 1, 1)
