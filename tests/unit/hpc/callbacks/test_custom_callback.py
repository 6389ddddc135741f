"""The user's callbacks, in runs in this process."""

import json
import math
import sys
from pathlib import Path
from types import SimpleNamespace

import h5py
import numpy as np
import pytest

import structlearn
from structlearn.hpc.callbacks.custom_callback import CustomCallback
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.source_checksums import custom_source_checksums
from structlearn.hpc.run import train_run
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from tests.support.with_sgd import resolve_with_sgd

SMALL = {"model": {"widths": [8], "dropout": 0.1}, "data": {"batch_size": 128}, "epochs": 3}  # 10 steps an epoch


@pytest.fixture(autouse=True)
def _support(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "support")


@pytest.fixture
def named(monkeypatch):
    """Return a name under which a configuration finds a class with these methods."""

    def make(*bases, **methods):
        monkeypatch.setitem(sys.modules, "made_here", SimpleNamespace(Made=type("Made", bases, methods)))
        return "made_here:Made"

    return make


def train(run_dir, *callbacks, stop=None, **values):
    """Return the columns of /epochs."""
    config = resolve_with_sgd({**SMALL, "run_dir": str(run_dir), "callbacks": list(callbacks), **values})
    train_run(config, SingleProcess(), stop or StopRequest(), progress="none")
    with h5py.File(run_dir / "record.h5") as file:
        return {
            name: column[()].tolist()
            for name, column in file["epochs"].items()
            if name not in {"seconds", "train_seconds"}
        }


def seen(run_dir):
    return json.loads((run_dir / "seen-0.json").read_text())


def test_hooks_see_the_run_and_leave_it_as_it_is(tmp_path):
    rows = train(tmp_path / "run", "counting:Count", accumulate=2)
    np.testing.assert_equal(rows, train(tmp_path / "plain", accumulate=2))
    found = seen(tmp_path / "run")
    assert found["calls"] == {"epoch_start": 3, "step_start": 15, "after_backward": 15, "step_end": 15, "epoch_end": 3}
    assert found["scores"] == [list(each) for each in zip(rows["epoch"], rows["step"], rows["valid_loss"], strict=True)]
    assert found["loss"] == pytest.approx(5 * sum(rows["train_loss"]))
    assert found["ended_by"] == "epochs"


def test_a_resumed_callback_ends_as_that_of_a_whole_run(tmp_path, named):
    stop = StopRequest()
    signal = named(structlearn.Callback, on_step_end=lambda _, context: setattr(stop, "requested", context.step == 14))
    whole = train(tmp_path / "whole", "counting:Count")
    train(tmp_path / "broken", signal, "counting:Count", stop=stop)
    assert seen(tmp_path / "broken")["ended_by"] == "signal"
    np.testing.assert_equal(train(tmp_path / "broken", "counting:Count"), whole)
    assert seen(tmp_path / "broken") == seen(tmp_path / "whole") | {"began": 14}


def test_a_callback_may_mask_and_clamp_the_weights_of_auto(tmp_path, named):
    stop, values = StopRequest(), {"optimizer": {"name": "auto"}, "epochs": 2}

    def constrain(_, context):
        first, last = (each.data for each in context.model.parameters() if each.dim() > 1)
        first[:, ::2] = 0
        last.clamp_(-0.05, 0.05)
        stop.requested = context.step == 14 and context.run_dir.name == "broken"

    writer = named(structlearn.Callback, on_step_end=constrain)
    whole = train(tmp_path / "whole", writer, **values)
    first, last = (each for each in structlearn.load(tmp_path / "whole").parameters() if each.dim() > 1)
    assert not first[:, ::2].any()
    assert last.abs().max().item() == pytest.approx(0.05)
    train(tmp_path / "broken", writer, stop=stop, **values)
    np.testing.assert_equal(train(tmp_path / "broken", writer, **values), whole)


@pytest.mark.parametrize(("when", "steps"), [({"step": 13}, [10, 13]), ({"epoch": 1}, [10])])
def test_a_callback_ends_the_run_with_an_evaluation(when, steps, tmp_path):
    rows = train(tmp_path, {"name": "counting:Stop", **when}, evaluation={"every_epochs": 3})
    status = json.loads((tmp_path / "status.json").read_text())
    assert (rows["step"], status["state"], status["ended_by"]) == (steps, "done", "callback")
    assert math.isfinite(rows["test_loss"][-1])
    assert train(tmp_path, evaluation={"every_epochs": 3})["step"][-1] == 30


@pytest.mark.parametrize("hook", ["on_epoch_start", "on_step_end", "on_epoch_end"])
def test_a_learning_rate_that_a_hook_sets_lasts_and_follows_the_schedule(hook, tmp_path, named):
    stop, rates = StopRequest(), []

    def halve(_, context):
        if context.step == 10:
            context.optimizer.param_groups[0]["lr"] /= 2

    def watch(_, context):
        rates.append(context.optimizer.param_groups[0]["lr"])
        stop.requested = context.step == 14

    name = named(**{hook: halve, "on_step_start": watch})
    for _ in range(2):  # the second call resumes
        train(tmp_path, name, stop=stop, optimizer={"lr": 0.3}, schedule={"name": "linear"})
    assert rates == pytest.approx([0.01 * (30 - step) / (1 if step < 10 else 2) for step in range(30)])


def test_a_resumed_run_has_the_scores_of_the_last_epoch(tmp_path, named):
    stop, losses = StopRequest(), []

    def watch(_, context):
        losses.append(context.scores.get("valid_loss"))
        stop.requested = context.step == 14

    train(tmp_path, name := named(on_step_start=watch), stop=stop)
    first, second, _ = train(tmp_path, name, stop=stop)["valid_loss"]
    assert losses == [None] * 10 + [first] * 10 + [second] * 10


@pytest.mark.parametrize(
    ("act", "message"),
    [
        (lambda _, context: context.model.requires_grad_(), "bias was frozen when the run began"),
        (lambda _, context: context.optimizer.add_param_group({"params": []}), "Made has changed the number of"),
    ],
)
def test_parameters_that_a_hook_adds_to_the_training_are_refused(act, message, tmp_path, named):
    with pytest.raises(RunError, match=f"{message}.* with lr: 0"):
        train(tmp_path, named(on_epoch_start=act), model={"widths": [8], "freeze": ["*.bias"]})


def test_a_callback_may_have_only_metrics(tmp_path, named):
    assert set(train(tmp_path, named(metrics=lambda _: {"probe": 7}))["probe"]) == {7}


def nothing(_self, _argument):
    pass


@pytest.mark.parametrize(
    ("methods", "message"),
    [
        ({"step": nothing}, "has no hook; the hooks are on_train_start"),
        ({"on_step_end": nothing, "on_epoch_ned": nothing}, r"on_epoch_ned, .* did you mean on_epoch_end\?"),
        ({"on_train_batch_end": nothing}, r"did you mean on_step_end\?"),
        ({"on_step_begin": nothing}, r"did you mean on_step_start\?"),
        ({"on_step_end": lambda _self, _trainer, _module: None}, r"define it as on_step_end\(self, context\)"),
        ({"on_step_end": nothing, "state_dict": lambda _: {}}, "only one of state_dict and load_state_dict"),
        ({"on_step_end": nothing, "__init__": nothing}, "refused its arguments"),
    ],
)
@pytest.mark.parametrize("bases", [(), (structlearn.Callback,)], ids=["plain", "subclass"])
def test_a_class_that_is_no_callback_is_refused(bases, methods, message, named):
    (section,) = resolve_with_sgd({"callbacks": [named(*bases, **methods)]}).callbacks
    with pytest.raises(ConfigError, match=message):
        CustomCallback("callbacks.0", section)


def test_state_that_cannot_be_stored_is_refused_before_the_first_step(tmp_path, named):
    steps = []
    name = named(on_step_start=lambda _, c: steps.append(c), state_dict=lambda _: {"a": {1}}, load_state_dict=nothing)
    with pytest.raises(ConfigError, match=r"callbacks\.0: made_here:Made: state a: set cannot be written"):
        train(tmp_path, name)
    assert not steps


def test_an_error_in_a_hook_names_the_callback_and_the_line(tmp_path, named):
    name = named(on_step_end=lambda _, context: 1 / (context.step - 2))
    where = r"made_here:Made\.on_step_end failed at step 2 with ZeroDivisionError: .*test_custom_callback\.py, line \d+"
    with pytest.raises(RunError, match=where):
        train(tmp_path, name)


def test_callbacks_are_custom_code_in_either_spelling():
    config = resolve_with_sgd({"callbacks": ["counting:Count"]})
    assert config == resolve_with_sgd({"callbacks": [{"name": "counting:Count"}]})
    assert config.uses_custom_code
    assert list(custom_source_checksums([config])) == ["counting"]


@pytest.mark.parametrize(("optimizer", "notices"), [("auto", 1), ("sgd", 0)])
def test_a_hook_that_sets_the_rate_is_told_once_if_that_is_only_a_factor(optimizer, notices, named, tmp_path, capsys):
    def on_step_start(self, context):
        context.optimizer.param_groups[0]["lr"] = 0.01 / context.step

    train(tmp_path, named(on_step_start=on_step_start), optimizer={"name": optimizer}, epochs=1)
    assert capsys.readouterr().err.count("which is a factor on the rate") == notices
