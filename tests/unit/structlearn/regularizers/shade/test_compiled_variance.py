"""SHADE's passes under torch.compile, as a GPU runs them."""

import copy

import pytest
import torch

from structlearn.regularizers.shade import variance

pytestmark = pytest.mark.needs("cc")


def drawn(seed, *shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # torch's own, when its compiler is imported
@pytest.mark.usefixtures("scalar_kernels")
def test_compiled_as_on_a_gpu_it_is_the_same(caplog):
    """What a GPU runs is made by torch.compile, which can be seen here by its code for a CPU."""
    for shape in ((6, 3, 40), (2, 5, 7), (4, 3, 8)):
        y, given_ = drawn(0, *shape), drawn(1, *shape)
        means = [drawn(seed, 1, shape[1], 1) for seed in (2, 3)]
        vectors = [drawn(seed, shape[1]) for seed in (2, 3)]
        for function, arguments in (
            (variance._moments, (y, *vectors)),
            (variance._add_gradient, (y, *means, torch.tensor(0.3), given_, torch.empty_like(y))),
            (variance._add_gradient, (y, *means, torch.tensor(0.3), None, torch.empty_like(y))),
            (variance._moments, (y.half(), *vectors)),
        ):
            expected = copy.deepcopy(function(*arguments))
            torch.testing.assert_close(variance._compile_or_eager(function)(*arguments), expected)
        expected = variance._add_gradient(y, *means, torch.tensor(0.3), given_, torch.empty_like(y))
        variance._compile_or_eager(variance._add_gradient)(y, *means, torch.tensor(0.3), given_, given_)
        torch.testing.assert_close(given_, expected)  # in its place
        tensors = [*vectors, *variance._compile_or_eager(variance._moments)(y, *vectors)]
        assert len({tensor.untyped_storage().data_ptr() for tensor in tensors}) == 8  # as a custom operator must
    assert "cannot compile" not in caplog.text  # nothing was left to the plain functions


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_it_is_compiled_in_this_process_as_every_rank_would_start_a_pool():
    from torch._inductor import config

    before = config.compile_threads
    with variance._compile_in_process():
        assert config.compile_threads == 1
    assert config.compile_threads == before


def test_where_torch_cannot_compile_it_says_so_and_goes_on(monkeypatch, caplog):
    def fails(*_):
        raise RuntimeError("no such thing as triton")

    monkeypatch.setattr(torch, "compile", lambda *_, **__: fails)
    call = variance._compile_or_eager.__wrapped__(variance._p0)
    for _ in range(2):
        assert torch.equal(call(drawn(0, 2, 3, 4)), variance._p0(drawn(0, 2, 3, 4)))
    assert caplog.text.count("no such thing as triton") == 1
