"""A custom optimizer's step skips what it cannot need, and stays right if it first draws after its trial."""

import random
import sys
from textwrap import dedent
from types import ModuleType
from unittest.mock import patch

import numpy as np
import pytest
import tiny_optimizers as tiny
import torch
from torch import nn

from structlearn.hpc.methods.optim.custom_part import CustomPart, Findings
from structlearn.hpc.methods.optim.python_draws import may_draw_from_python
from structlearn.hpc.methods.optim.run_optimizer import RunOptimizer
from structlearn.hpc.methods.optim.step_generators import Draws
from structlearn.torch_utils.seeding import seed_for, seeds_for_steps
from tests.unit.hpc.methods.optim.test_optimizers_in_runs import STEPS, assert_same, finish, start

LATE = """
import torch
{head}

class Late(torch.optim.SGD):
    def __init__(self, params):
        super().__init__(params, lr=0.1)
        self.count, self.drawn = 0, []

    @torch.no_grad()
    def step(self):
        self.count += 1
        if self.count % 100 == 0:
            {prepare}
            self.drawn.append(float({draw}))
        super().step()
"""
HELPERS = """
import random

def noise():
    return random.random()

class Noise:
    def __call__(self):
        return noise()
"""


@pytest.fixture
def late_class(monkeypatch):
    """Return a function that defines an optimizer which evaluates an expression in every 100th step."""

    def define(name, source):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
        exec(dedent(source), vars(sys.modules[name]))
        return sys.modules[name]

    def late(draw, head="", prepare=""):
        define("late_helpers", HELPERS)
        return define("late", LATE.format(draw=draw, head=head, prepare=prepare)).Late

    return late


def parameters():
    return nn.Linear(2, 2).parameters()


WAYS_TO_DRAW = {
    "module": {"head": "import random as r", "draw": "r.gauss(0, 1)"},
    "function": {"head": "from random import random as uniform", "draw": "uniform()"},
    "numpy": {"head": "import numpy as np", "draw": "np.random.rand()"},
    "numpy's module": {"head": "import numpy.random as npr", "draw": "npr.rand()"},
    "numpy's method": {"head": "from numpy.random import randn", "draw": "randn()"},
    "numpy's function": {"head": "from numpy.random import sample", "draw": "sample()"},
    "comprehension": {"head": "from random import gauss", "draw": "sum(gauss(0, 1) for _ in range(2))"},
    "helper": {"head": "from late_helpers import noise", "draw": "noise()"},
    "helper's module": {"head": "import late_helpers", "draw": "late_helpers.noise()"},
    "helper's class": {"head": "from late_helpers import Noise", "draw": "Noise()()"},
    "late import": {"prepare": "from late_helpers import noise", "draw": "noise()"},
    "late import of numpy": {"prepare": "from numpy.random import rand", "draw": "rand()"},
    "partial": {"head": "import functools, random\nf = functools.partial(random.gauss, 0)", "draw": "f(1)"},
    "cached": {"head": "import functools, late_helpers\nf = functools.cache(late_helpers.noise)", "draw": "f()"},
}


@pytest.mark.parametrize("way", WAYS_TO_DRAW)
def test_a_draw_is_found_in_code_that_has_not_run(late_class, way):
    assert may_draw_from_python(late_class(**WAYS_TO_DRAW[way])(parameters()))


def test_a_draw_is_found_in_what_an_optimizer_holds(late_class):
    assert may_draw_from_python(tiny.Lookahead(late_class(**WAYS_TO_DRAW["module"])(parameters())))
    hooked = torch.optim.SGD(parameters())
    assert not may_draw_from_python(hooked)
    hooked.register_step_post_hook(lambda *_: random.gauss(0, 1))
    assert may_draw_from_python(hooked)


def test_a_lazy_import_may_hide_a_draw(late_class):
    head = "helper = type('lazy_import', (), {'__module__': 'builtins'})()"  # as Python 3.15 binds it
    assert may_draw_from_python(late_class("helper.noise()", head)(parameters()))


def test_other_code_in_the_same_file_does_not_count(late_class):
    head = "import random, numpy as np\ndef load_data():\n    return random.random(), np.random.rand()"
    assert not may_draw_from_python(late_class("np.sqrt(2) * torch.rand(())", head)(parameters()))


@pytest.mark.parametrize(
    ("head", "draw", "expected"),
    [
        ("import random", "random.random()", lambda seed: random.Random(seed).random()),
        ("import numpy as np", "np.random.rand()", lambda seed: np.random.RandomState(seed % 2**32).rand()),
        (
            "",
            "torch.rand((), device='cpu')",
            lambda seed: torch.rand((), generator=torch.Generator("cpu").manual_seed(seed), device="cpu").item(),
        ),
    ],
    ids=["python", "numpy", "torch"],
)
def test_draws_long_after_the_trial_have_the_seed_of_their_step(tmp_path, late_class, head, draw, expected):
    late_class(draw, head)
    optimizer = start(tmp_path, optimizer={"name": "late:Late"}, seed=7).components.optimizer
    for parameter in optimizer.parameters:
        parameter.grad = torch.zeros_like(parameter)
    python_state, torch_state = random.getstate(), torch.get_rng_state()
    for _ in range(200):
        optimizer.step()
    assert optimizer.parts[0].drawn == [expected(seed_for(7, "optimizer", 0, step)) for step in (99, 199)]
    assert random.getstate() == python_state
    assert torch.equal(torch.get_rng_state(), torch_state)


def test_an_optimizer_that_draws_late_waits_for_threads_that_read(tmp_path, late_class):
    late_class("random.random()", "import random")
    engine = start(tmp_path, optimizer={"name": "late:Late"})
    with patch("structlearn.hpc.methods.optim.step_generators.seeded_beside_readers") as seed_python:
        engine.components.optimizer.generators.run(lambda: None, 0)
    assert seed_python.call_args.args[2] == engine.components.config.compute.deadline_s


@pytest.mark.parametrize(("name", "path"), [("adamw", "torch.optim:AdamW"), ("sgd", "torch.optim:SGD")])
def test_a_class_of_torch_takes_the_steps_of_its_twin_without_the_slow_calls(tmp_path, name, path):
    options = {"lr": 0.01, "weight_decay": 0.01, **({"momentum": 0.9} if name == "sgd" else {})}
    built_in = finish(start(tmp_path / "name", optimizer={"name": name, **options}))
    custom = start(tmp_path / "class", optimizer={"name": path, "fused": True, **options})
    with (
        patch("structlearn.hpc.methods.optim.step_generators.seeded_beside_readers") as seed_python,
        patch("torch.autograd.profiler.record_function", wraps=torch.autograd.profiler.record_function) as label,
    ):
        finish(custom)
    assert seed_python.call_count == 0
    assert label.call_count == 3 * STEPS  # only torch's own, around the class's step
    assert_same(custom.components.model.state_dict(), built_in.components.model.state_dict())


@pytest.mark.parametrize("seed", [0, 7, 2**32, 2**63 - 1, 2**130])
@pytest.mark.parametrize("steps", [range(3), range(1023, 1026), range(2**32 - 2, 2**32)], ids=str)
def test_seeds_that_are_derived_together_are_those_of_single_steps(seed, steps):
    for rank in (0, 5):
        assert seeds_for_steps(seed, "optimizer", rank, steps) == [seed_for(seed, "optimizer", rank, n) for n in steps]


def test_weights_return_to_the_memory_that_they_got_between_steps():
    optimizer = RunOptimizer([CustomPart(tiny.HeavyBall(parameters()), Findings())], Draws())
    for _ in range(2):
        memories = [parameter.detach().clone() for parameter in optimizer.parameters]
        for parameter, memory in zip(optimizer.parameters, memories, strict=True):
            parameter.data, parameter.grad = memory, torch.ones_like(memory)
        optimizer.step()
        assert [each.data_ptr() for each in optimizer.parameters] == [each.data_ptr() for each in memories]


def test_step_hooks_run_once_and_may_replace_the_closure():
    optimizer, calls = RunOptimizer([CustomPart(torch.optim.SGD(parameters()), Findings())], Draws()), []
    optimizer.register_step_pre_hook(lambda _, args, __: (args, {"closure": lambda: calls.append("closure") or 3.0}))
    optimizer.register_step_pre_hook(lambda *_: calls.append("before"))
    with optimizer.register_step_post_hook(lambda *_: calls.append(optimizer.steps)):
        assert optimizer.step() == 3.0
    optimizer.step()
    assert calls == ["before", "closure", 1, "before", "closure"]
