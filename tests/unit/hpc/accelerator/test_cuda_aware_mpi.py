"""Device pointers: who is asked, what is tried, and what a mean does on a device."""

from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from structlearn.hpc.accelerator import backend_selection
from structlearn.hpc.comm.allreduce import BruckMean, PairwiseMean, should_use_bruck
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.compute import Compute
from structlearn.hpc.config.sections.exchange import Downpour, Easgd, Gossip, PerSyn, Sync
from structlearn.hpc.runtime.errors import RankTimeoutError

CPU, CUDA = torch.device("cpu"), torch.device("cuda")


class Rank(SingleProcess):
    """Rank 0 of three; what the others answer is known before, and their values are this one's and their number."""

    size = 3

    def __init__(self, says: bool = True, ask: bool = True, agree: bool = True, add: float = 0, move: float = 0):
        self.says, self.others = says, {"ask": [True, ask], "agree": [True, agree]}
        self.hidden: set[str] = set()
        self.add, self.move = add, move
        self.asked, self.tried = 0, 0

    def cuda_aware(self):
        self.asked += 1
        return self.says

    def all_gather(self, value, what):
        if what.startswith("compare"):  # the others are on this machine, each with a device of its own
            host, _, _ = value
            every = [*value[2], "B", "C"]
            value[2] += ["B", "C"]
            return [value, *([host, own, [each for each in every if each not in self.hidden]] for own in "BC")]
        return [value, *self.others[what.split()[0]]]

    def limit_deadline(self, seconds):
        self.seconds = seconds
        return nullcontext()

    def all_reduce_(self, values, what):
        self.tried += 1
        values.mul_(3).add_(3)[-1:].add_(self.add)

    def start_mean(self, values, what):
        values.add_(1)[-1:].add_(self.move)
        return super().start_mean(values.new_ones(1), what)


@pytest.fixture
def cpu_for_cuda(monkeypatch):
    """The trial takes place on the CPU."""
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(backend_selection, "device_identity", lambda _: "A")
    works = backend_selection.device_pointers_work
    monkeypatch.setattr(
        backend_selection, "device_pointers_work", lambda comm, device: works(comm, CPU if device == CUDA else device)
    )


@pytest.mark.usefixtures("cpu_for_cuda")
@pytest.mark.parametrize(
    ("comm", "tried", "allowed"),
    [
        (Rank(), True, True),
        (Rank(says=False), False, False),
        (Rank(ask=False), False, False),  # the library of one rank's machine says no
        (Rank(agree=False), True, False),  # numbers are wrong on one rank
        (Rank(add=1), True, False),
        (Rank(move=0.25), True, False),
    ],
)
def test_a_library_is_asked_then_tried_and_all_ranks_must_agree(comm, tried, allowed):
    assert not comm.device_pointers
    backend_selection.configure_device_pointers(Config(), comm, CUDA)
    assert comm.asked == 1
    assert (comm.tried > 0, comm.device_pointers) == (tried, allowed)


@pytest.mark.parametrize(
    ("config", "device"),
    [
        (Config(compute=Compute(device_pointers="never")), CUDA),
        (Config(), CPU),
        (Config(exchange=Gossip(rho=0.1)), CUDA),  # nobody waits for a sum
        (Config(exchange=Easgd(tau=3)), CUDA),
        (Config(exchange=Downpour(tau=3)), CUDA),
    ],
)
def test_it_is_not_even_asked_where_it_is_not_needed(config, device):
    comm = Rank()
    backend_selection.configure_device_pointers(config, comm, device)
    assert (comm.asked, comm.tried, comm.device_pointers) == (0, 0, False)


@pytest.mark.usefixtures("cpu_for_cuda")
@pytest.mark.parametrize("exchange", [Sync(), PerSyn(tau=3), Easgd(tau=3, mode="sync")])
def test_it_is_asked_where_somebody_waits_for_a_sum(exchange):
    comm = Rank()
    backend_selection.configure_device_pointers(Config(exchange=exchange), comm, CUDA)
    assert comm.device_pointers


def test_alone_there_is_nobody_to_hand_anything_to():
    comm = SingleProcess()
    backend_selection.configure_device_pointers(Config(), comm, CUDA)
    assert not comm.device_pointers
    assert (comm.supports_device(CPU), comm.supports_device(CUDA)) == (True, False)


@pytest.mark.usefixtures("cpu_for_cuda")
def test_it_is_not_tried_where_a_rank_does_not_see_the_device_of_another():
    """srun --gpus-per-task hides it, and a library that wants to open its memory ends the run in the trial."""
    comm = Rank()
    comm.hidden = {"A"}
    backend_selection.configure_device_pointers(Config(), comm, CUDA)
    assert (comm.asked, comm.tried, comm.device_pointers) == (1, 0, False)


@pytest.mark.usefixtures("cpu_for_cuda")
def test_a_trial_that_fails_in_its_second_call_keeps_its_memory_and_has_kept_nobody_long(monkeypatch):
    """MPI may still write to it, and the others wait for a rank that does not come."""
    monkeypatch.setattr(backend_selection, "_LEAKED_BUFFERS", held := [])

    def start_mean(self, values, what):
        raise RuntimeError("no such memory")

    monkeypatch.setattr(Rank, "start_mean", start_mean)
    comm = Rank()
    backend_selection.configure_device_pointers(Config(), comm, CUDA)
    assert not comm.device_pointers
    assert len(held) == 4
    assert comm.seconds == backend_selection.TEST_TIMEOUT_S


@pytest.mark.usefixtures("cpu_for_cuda")
@pytest.mark.parametrize("error", [RuntimeError("MPI_ERR_BUFFER"), BufferError("no such device"), TypeError("what?")])
def test_an_error_is_a_no(error, monkeypatch):
    def sum_(self, values, what):
        raise error

    monkeypatch.setattr(Rank, "all_reduce_", sum_)
    comm = Rank()
    backend_selection.configure_device_pointers(Config(), comm, CUDA)
    assert not comm.device_pointers


@pytest.mark.usefixtures("cpu_for_cuda")
def test_a_rank_that_does_not_come_ends_the_run_and_the_way_out_is_named(monkeypatch):
    def sum_(self, values, what):
        raise RankTimeoutError(what)

    monkeypatch.setattr(Rank, "all_reduce_", sum_)
    with pytest.raises(RankTimeoutError, match=r"compute\.device_pointers: never"):
        backend_selection.configure_device_pointers(Config(), Rank(), CUDA)


@pytest.mark.gpu
def test_what_is_tried_is_on_the_device(monkeypatch):
    seen = set()
    sum_ = Rank.all_reduce_
    monkeypatch.setattr(
        Rank, "all_reduce_", lambda self, values, what: (seen.add(values.device.type), sum_(self, values, what))
    )
    comm = Rank()
    backend_selection.configure_device_pointers(Config(), comm, torch.device("cuda", 0))
    assert comm.device_pointers
    assert seen == {"cuda"}


# --- a mean on a device ------------------------------------------------------------------------------------


class Messages:
    """MPI of ranks in this process: moves bytes at once, whatever kernels are at them."""

    def __init__(self, rank, size, sent):
        self.rank, self.size, self.sent = rank, size, sent
        self.sends = 0

    def Isend(self, values, to, tag):  # noqa: N802 - as MPI's own
        self.sends += 1
        self.sent[self.rank, to, tag] = torch.as_tensor(values).cpu().clone()
        return lambda: True

    def Irecv(self, into, source, tag):  # noqa: N802 - as MPI's own
        def arrived():
            message = self.sent.pop((source, self.rank, tag), None)
            if message is not None:
                torch.as_tensor(into).copy_(message)
                arrived.over = True
            return arrived.over

        arrived.over = False
        return arrived


def every(requests, _statuses=None):
    return sum(request() for request in requests) == len(requests)


MPI = SimpleNamespace(Request=SimpleNamespace(Testall=every))


@pytest.mark.parametrize(
    "device",
    [
        "cpu",
        pytest.param("cuda", marks=pytest.mark.gpu),
    ],
)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("divisor", [1, 3])
@pytest.mark.parametrize("kind", [PairwiseMean, BruckMean])
def test_values_are_added_where_they_are(kind, device, dtype, divisor):
    for count in (0, 1, 7, 100_003):
        given = [torch.from_numpy(np.random.default_rng(rank).integers(-9, 9, count)) * 3 for rank in range(3)]
        values = [each.to(device, dtype) for each in given]
        if device == "cuda":
            torch.cuda.synchronize()
        sent = {}
        means = []
        for rank, mine in enumerate(values):
            stream = torch.cuda.Stream() if device == "cuda" else None
            means.append(kind(None, MPI, Messages(rank, 3, sent), mine, divisor, 6, [], stream))
        while not all([mean.done() for mean in means]):  # noqa: C419 - all of them are to be asked
            pass
        assert not sent
        expected = torch.stack(given).sum(0).double() / divisor
        for mine in values:
            assert mine.device.type == device
            assert torch.equal(mine.double().cpu(), expected)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.float16])
@pytest.mark.parametrize(("ranks", "sends"), [(2, 2), (7, 6), (32, 10), (37, 12)])
def test_a_relay_gives_the_same_bits_with_two_messages_for_each_doubling_of_ranks(dtype, ranks, sends):
    for count in (5, 1001):
        given = torch.randn(ranks, count, generator=torch.Generator().manual_seed(0)).to(dtype)
        given[:, 0], given[:, 1] = -0.0, torch.finfo(dtype).max
        found = []
        for kind, expected in ((PairwiseMean, 2 * (ranks - 1)), (BruckMean, sends)):
            values, sent = given.clone(), {}
            comms = [Messages(rank, ranks, sent) for rank in range(ranks)]
            means = [kind(None, MPI, comm, values[comm.rank], ranks, 6, []) for comm in comms]
            assert any(every([mean.done for mean in means]) for _ in range(sends + 1))
            assert {comm.sends for comm in comms} == {expected}
            found.append(values)
        torch.testing.assert_close(*found, rtol=0, atol=0, equal_nan=True)
        assert values[:, 0].signbit().all()


def test_only_small_pieces_among_many_ranks_are_relayed():
    assert should_use_bruck(40_000, 32)
    assert should_use_bruck(4_000_000, 4096)
    assert not should_use_bruck(40_000, 8)
    assert not should_use_bruck(4_000_000, 32)
