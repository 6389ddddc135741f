"""The released names of the interfaces' methods work for callers, subclasses and duck-typed objects."""

from functools import partialmethod
from unittest import mock

import pytest
import torch
from torch import nn

import structlearn
from structlearn.interfaces.process_group import Collectives
from structlearn.interfaces.replicas import Replicas
from structlearn.interfaces.step_hook import StepHook
from structlearn.methods.clip import Clipping
from structlearn.methods.method import Method, Setting
from structlearn.methods.options import section
from structlearn.pruning.cut_decision import Decision
from structlearn.sparse.sparsifier import MaskChoice, broadcast_choice
from structlearn.structure import Plan

RELEASED = [
    (StepHook, "absorb", "after_shift"),
    (StepHook, "answer", "finalize"),
    (StepHook, "follow", "after_cut"),
    (StepHook, "follow_move", "after_move"),
    (StepHook, "inspect_weights", "after_init"),
    (StepHook, "parameters_added", "after_parameters_added"),
    (StepHook, "regularise", "before_step"),
    (StepHook, "start_again", "after_restart"),
    (Replicas, "agree", "broadcast_value"),
    (Replicas, "align", "broadcast_parameters"),
    (Replicas, "first", "broadcast"),
    (Replicas, "gather", "all_gather"),
    (Replicas, "sum_shares", "all_reduce_"),
    (Replicas, "total", "all_reduce"),
    (Setting, "keeps", "is_pretrained"),
]


@pytest.mark.parametrize(("interface", "old", "new"), RELEASED)
def test_an_override_under_either_name_is_called_under_both(interface, old, new) -> None:
    assert getattr(interface, old) is getattr(interface, new)
    for name in (old, new):
        instance = type("Own", (interface,), {name: lambda _: "own"})()
        assert getattr(instance, old)() == getattr(instance, new)() == "own"


def test_super_visits_each_class_once_whichever_name_it_uses() -> None:
    class Old(Collectives):
        def total(self, values):
            return [*Collectives.total(self, values), "old"]

    class New(Old):
        def all_reduce(self, values):
            return [*super().all_reduce(values), "new"]

    class Mixin:
        def total(self, values):
            return [*super().total(values), "mixin"]

    class Mixed(Mixin, New):
        pass

    ranks = Mixed(torch.device("cpu"))
    assert ranks.total([]) == ranks.all_reduce([]) == ["old", "new", "mixin"]


def test_patching_the_old_name_on_an_instance_replaces_what_the_library_calls() -> None:
    hook = structlearn.methods.clip(norm=1.0).act(nn.Linear(2, 2), Setting())
    with mock.patch.object(hook, "regularise", return_value="patched"):
        assert hook.before_step() == hook.regularise() == "patched"
    assert hook.regularise.__func__ is Clipping.before_step


class DuckHook:
    """Has the methods of a released step hook, without its class, and lists their calls."""

    __slots__ = ("calls", "share")
    loads_average = can_move = False

    def __init__(self):
        self.calls = []

    def note(self, name, *_):
        self.calls.append(name)

    def ignore(self, *_):
        return {}

    bind = observe_loss = after_step = state_dict = ignore
    regularise = partialmethod(note, "regularise")
    absorb = partialmethod(note, "absorb")
    follow = partialmethod(note, "follow")
    start_again = partialmethod(note, "start_again")
    answer = partialmethod(note, "answer")


def train_with(hook) -> None:
    """Take a step, prune, restart and export."""

    @section
    class Own(Method):
        def act(self, model, setting):
            return hook

    model, inputs = nn.Sequential(nn.Linear(3, 4), nn.ReLU(), nn.Linear(4, 2)), torch.randn(8, 3)
    run = structlearn.prepare(model, Own(), structlearn.methods.norm(strength=0.1), example=inputs)
    optimizer = run.optimizer(torch.optim.SGD, lr=0.1)
    run.model(inputs).sum().backward()
    optimizer.step()
    run.follow(Decision(Plan({"0": (0, 1)})))
    run.start_again()
    run.export_model()


@pytest.mark.parametrize(
    ("bases", "namespace"),
    [((DuckHook, StepHook), {}), ((DuckHook,), {}), ((DuckHook,), {"__slots__": ()})],
    ids=["subclass", "duck-typed", "duck-typed with slots"],
)
def test_a_training_calls_a_hook_that_has_only_the_old_names(bases, namespace) -> None:
    hook = type("Hook", bases, namespace)()
    train_with(hook)
    assert hook.calls == ["regularise", "absorb", "follow", "start_again", "answer"]


def test_a_wrapper_around_a_hook_is_not_bypassed() -> None:
    class Counting:
        inner, steps = StepHook(), 0

        def __getattr__(self, name):
            return getattr(self.inner, name)

        def regularise(self):
            self.steps += 1

    hook = Counting()
    train_with(hook)
    assert hook.steps == 1


def test_duck_typed_collectives_with_the_old_names_carry_the_messages() -> None:
    class Ranks:
        def first(self, values):
            return ~values

        def agree(self, value):
            return ["from rank 0"]

    own = MaskChoice({"0": torch.tensor([True, False])}, [])
    for choice in (broadcast_choice(own, Ranks()), broadcast_choice(own, processes=Ranks())):
        assert (choice.masks["0"].tolist(), choice.guarded) == ([False, True], ["from rank 0"])
