"""A method under a name that structlearn no longer calls is refused, with the name that it calls."""

from functools import partialmethod
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import structlearn
from structlearn.arguments.hook_names import RenamedMethodError
from structlearn.hpc.config.user_code import load_user_object
from structlearn.interfaces.process_group import Collectives
from structlearn.interfaces.replicas import Replicas
from structlearn.interfaces.step_hook import StepHook
from structlearn.methods.method import Method
from structlearn.pruning.pruner import PenaltyPruner

RENAMED = [
    (StepHook, "absorb", "after_shift"),
    (StepHook, "answer", "finalize"),
    (StepHook, "follow", "after_cut"),
    (StepHook, "follow_move", "after_move"),
    (StepHook, "inspect_weights", "after_init"),
    (StepHook, "parameters_added", "after_parameters_added"),
    (StepHook, "regularise", "before_step"),
    (StepHook, "start_again", "after_restart"),
    (PenaltyPruner, "regularise", "before_step"),
    (Collectives, "agree", "broadcast_value"),
    (Collectives, "align", "broadcast_parameters"),
    (Collectives, "first", "broadcast"),
    (Collectives, "gather", "all_gather"),
    (Collectives, "total", "all_reduce"),
    (Replicas, "sum_shares", "all_reduce_"),
]


@pytest.mark.parametrize(("base", "old", "new"), RENAMED)
def test_a_subclass_is_refused_with_the_new_name(base, old, new):
    assert callable(getattr(base, new))
    with pytest.raises(RenamedMethodError, match=f"{old}.*{new}"):
        type("Own", (base,), {old: lambda _: None})


class Extending:
    def regularise(self):
        super().regularise()


class Partial:
    regularise = partialmethod(print)


class Wrapper:
    def __getattr__(self, name):
        return getattr(StepHook(), name)

    def regularise(self): ...


@pytest.mark.parametrize("mixin", [Extending, Partial])
def test_a_mixin_is_refused_too(mixin):
    with pytest.raises(RenamedMethodError, match="before_step"):
        type("Own", (mixin, StepHook), {})


def train_with(hook):
    class Own(Method):
        def act(self, model, setting):
            return hook

    run = structlearn.prepare(nn.Linear(3, 2), Own())
    optimizer = run.optimizer(torch.optim.SGD, lr=0.1)
    run.model(torch.ones(1, 3)).sum().backward()
    optimizer.step()


@pytest.mark.parametrize(
    "hook", [Extending(), Wrapper(), SimpleNamespace(regularise=print)], ids=lambda hook: type(hook).__name__
)
def test_a_hook_of_any_class_is_refused_in_a_loop(hook):
    with pytest.raises(ValueError, match=r"regularise.*before_step"):
        train_with(hook)


def test_options_and_helpers_may_have_such_names():
    class Own(StepHook):
        absorb, not_hooks, steps = True, ("answer",), 0

        def before_step(self):
            self.regularise()

        def regularise(self):
            self.steps += 1

        def answer(self): ...

    hook = Own()
    train_with(hook)
    assert hook.steps == 1


def test_a_run_reports_it_as_an_error_of_its_configuration(tmp_path, monkeypatch):
    source = "from structlearn.interfaces.step_hook import StepHook\nclass Own(StepHook):\n def regularise(self): ..."
    (tmp_path / "renamed_hook.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(structlearn.ConfigError, match="before_step"):
        load_user_object("regularizers.0.name", "renamed_hook:Own")
