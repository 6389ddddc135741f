"""A thread's own generators give the numbers of the global ones, and leave those alone."""

import pytest
import torch
from torch import nn
from torch.nn import functional

from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.reading.thread_rng import ThreadLocalRng
from structlearn.hpc.runtime.errors import ConfigError

pytestmark = pytest.mark.cpu


def seeded_twice():
    torch.manual_seed(3)
    first = torch.rand(3)
    torch.manual_seed(3)
    return torch.stack([first, torch.rand(3)])


def forked():
    with torch.random.fork_rng([]):
        first = torch.rand(3)
    return torch.stack([first, torch.rand(3)])


DRAWS = {
    "randperm": lambda: torch.randperm(9),
    "normal": lambda: torch.normal(0.0, torch.ones(20)),
    "dropout": lambda: functional.dropout(torch.ones(20)),
    "randint_like": lambda: torch.randint_like(torch.ones(20), 7),
    "rrelu": lambda: functional.rrelu(-torch.ones(20), training=True),
    "layer": lambda: nn.Linear(3, 3).weight,
    "beta": lambda: torch.distributions.Beta(0.4, 0.4).sample((4,)),
    "own generator": lambda: torch.rand(3, generator=torch.Generator().manual_seed(1)),
    "default generator": lambda: torch.rand(3, generator=torch.default_generator),
    "manual_seed": seeded_twice,
    "fork_rng": forked,
}


@pytest.mark.parametrize("draw", DRAWS.values(), ids=DRAWS)
def test_draws_are_those_of_the_global_generator_which_does_not_move(draw):
    torch.manual_seed(5)
    expected = draw()
    state = torch.manual_seed(77).get_state()
    with ThreadLocalRng(5).activate():
        assert torch.equal(draw(), expected)
    assert torch.equal(torch.get_rng_state(), state)


def test_data_that_seed_the_global_object_are_refused():
    torch.manual_seed(0)
    with pytest.raises(ConfigError, match="manual_seed"):
        ReaderThreads("data", 1, 30).call(lambda: torch.default_generator.manual_seed(1))
