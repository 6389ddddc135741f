"""Exchange strategies among ranks that are threads of this process."""

import copy
import threading
from collections.abc import Callable, Iterator
from dataclasses import asdict
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc import exchange
from structlearn.hpc.comm import coalesce
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.flat_buffer import FlatBuffer
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Easgd, NoExchange, PerSyn, Sync
from structlearn.hpc.exchange.downpour import DownpourStrategy
from structlearn.hpc.exchange.local_sgd import LocalSgdStrategy
from structlearn.hpc.exchange.messages.consensus_monitor import CountSketch
from structlearn.hpc.exchange.messages.exchanged_tensors import running_averages, weights_and_buffers
from structlearn.hpc.exchange.messages.pause_schedule import Pause, PauseSchedule
from structlearn.hpc.exchange.no_exchange import NoExchangeStrategy
from structlearn.hpc.exchange.strategy import STOP_VOTE_EVERY, ExchangeCounters
from structlearn.hpc.exchange.sync_ddp import SyncStrategy
from tests.support import channel

pytestmark = pytest.mark.device_ci


class World(channel.World):
    """A world with non-blocking maxima."""

    def __init__(self, size: int) -> None:
        super().__init__(size)
        self.questions: list[dict[int, int]] = []
        self.asked = threading.Condition()


class Question:
    def __init__(self, world: World, number: int) -> None:
        self.world, self.number = world, number

    def wait(self) -> int:
        answers = self.world.questions[self.number]
        with self.world.asked:
            assert self.world.asked.wait_for(lambda: len(answers) == self.world.size, channel.PATIENCE_S), (
                "nobody answers"
            )
        return max(answers.values())


class Rank(channel.Rank):
    """One rank among several; every collective takes part in the same order on all of them."""

    def __init__(self, world: World, rank: int) -> None:
        super().__init__(world, rank)
        self.asked = 0
        self.whats: list[str] = []
        self.direct, self.handed = True, set[int]()

    def _share(self, value: Any, what: str) -> list[Any]:
        self.whats.append(what)
        return super()._share(value, what)

    def supports_device(self, device: torch.device) -> bool:
        """The CPU stands for any device."""
        return self.direct

    def all_reduce_(self, values: torch.Tensor, what: str) -> None:
        assert values.is_contiguous()
        self.handed.add(values.data_ptr())
        super().all_reduce_(values, what)

    def start_max(self, value: int, what: str) -> Question:
        with self.world.asked:
            if self.asked == len(self.world.questions):
                self.world.questions.append({})
            self.world.questions[self.asked][self.rank] = value
            self.world.asked.notify_all()
        self.asked += 1
        return Question(self.world, self.asked - 1)


def together(size: int, body: Callable[[Rank], Any]) -> list[Any]:
    """Return what a body returns on each of ``size`` ranks."""
    return channel.together(World(size), body, Rank)


class Net(nn.Module):
    """Weights, float buffers, an integer buffer and a weight that may take no part."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(3, 4)
        self.norm = nn.BatchNorm1d(4)
        self.last = nn.Linear(4, 2)
        self.spare = nn.Parameter(torch.ones(2))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.last(self.norm(self.first(inputs)).tanh())


def net(seed: int, dtype: torch.dtype = torch.float32) -> Net:
    """Deterministic, and safe in threads: torch's global generator is one for all of them."""
    generator = torch.Generator().manual_seed(seed)
    model = Net().to(dtype)
    with torch.no_grad():
        for value in weights_and_buffers(model):
            value.copy_(torch.rand(value.shape, generator=generator, dtype=dtype) + 0.5)
        model.norm.num_batches_tracked.fill_(seed)
    return model


def values(model: nn.Module) -> dict[str, torch.Tensor]:
    return {name: value.detach().clone() for name, value in model.state_dict().items()}


def mean(models: list[nn.Module]) -> dict[str, torch.Tensor]:
    states = [values(model) for model in models]
    return {name: torch.stack([state[name].double() for state in states]).mean(0) for name in states[0]}


def assert_bits(found: dict[str, torch.Tensor], expected: dict[str, torch.Tensor]) -> None:
    for name, value in expected.items():
        assert torch.equal(found[name].view(-1).view(torch.uint8), value.view(-1).view(torch.uint8)), name


def is_float(name: str) -> bool:
    return "num_batches" not in name


def batch(seed: int, dtype: torch.dtype = torch.float64) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return (torch.randn(8, size, generator=generator, dtype=dtype) for size in (3, 2))


def linear(seed: int) -> nn.Module:
    model = nn.Linear(3, 2, dtype=torch.float64)
    with torch.no_grad():
        generator = torch.Generator().manual_seed(seed)
        for parameter in model.parameters():
            parameter.copy_(torch.randn(parameter.shape, generator=generator, dtype=torch.float64))
    return model


STRATEGIES: dict[str, Any] = {"none": NoExchange(), "sync": Sync(), "persyn": PerSyn(tau=3)}


def build(name: str, comm: Communicator, model: nn.Module, **keys: Any) -> exchange.Exchange:
    config = Config(exchange=STRATEGIES[name] if not keys else PerSyn(**{"tau": 3, **keys}))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    return exchange.build_exchange(config, comm, model, optimizer, PauseSchedule(1000, None, comm.size))


# --- all of them -------------------------------------------------------------------------------------------


def test_a_configuration_names_its_strategy():
    kinds = {name: type(build(name, SingleProcess(), net(0))) for name in STRATEGIES}
    assert kinds == {"none": NoExchangeStrategy, "sync": SyncStrategy, "persyn": LocalSgdStrategy}


def test_only_sync_keeps_one_network_at_all_times():
    assert {name: build(name, SingleProcess(), net(0)).replicated for name in STRATEGIES} == {
        "none": False, "sync": True, "persyn": False,
    }  # fmt: skip


@pytest.mark.parametrize("name", STRATEGIES)
def test_alone_a_strategy_changes_nothing_and_counts_nothing(name):
    model = net(1)
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    model.spare.grad = None
    before = values(model)
    strategy = build(name, SingleProcess(), model)
    for step in range(1, 7):
        strategy.after_backward()
        strategy.after_step(step)
    with strategy.consensus():
        assert_bits(values(model), before)
    strategy.quiesce()
    strategy.close()
    assert_bits(values(model), before)
    assert model.spare.grad is None
    assert asdict(strategy.counters) == asdict(ExchangeCounters(mass=1.0))


@pytest.mark.parametrize("name", STRATEGIES)
def test_counters_come_back_from_the_state(name):
    strategy = build(name, SingleProcess(), net(0))
    strategy.counters = ExchangeCounters(1, 2, 3, 4, 0.5, 6.0)
    state = copy.deepcopy(strategy.state_dict())
    strategy.counters.sent += 1
    other = build(name, SingleProcess(), net(0))
    other.load_state_dict(state)
    assert other.counters == ExchangeCounters(1, 2, 3, 4, 0.5, 6.0)


@pytest.mark.parametrize("size", [1, 2, 4])
@pytest.mark.parametrize("name", STRATEGIES)
def test_the_ranks_push_sum_weights_add_up_to_one(name, size):
    assert sum(together(size, lambda comm: build(name, comm, net(0)).counters.mass)) == 1.0


# --- consensus ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", STRATEGIES)
def test_inside_consensus_every_rank_holds_one_network_and_after_it_its_own_bits(name):
    models = [net(rank) for rank in range(3)]
    with torch.no_grad():  # what arithmetic would not bring back
        models[1].spare.copy_(torch.tensor([-0.0, 1e-42]))
        if name == "sync":  # it keeps parameters equal: only what each rank measures by itself is averaged
            for model in models[1:]:
                torch.foreach.copy_(list(model.parameters()), list(models[0].parameters()))
    before = [values(model) for model in models]
    expected = values(models[0]) if name == "none" else mean(models)

    def body(comm: Rank) -> dict[str, torch.Tensor]:
        model = models[comm.rank]
        with build(name, comm, model).consensus():
            return values(model)

    inside = together(3, body)
    for rank, found in enumerate(inside):
        for key, value in found.items():
            if is_float(key):
                torch.testing.assert_close(value.double(), expected[key].double(), rtol=1e-6, atol=0)
                assert torch.equal(value, inside[0][key])  # bit for bit the same on all ranks
            else:
                assert value == rank  # counts of batches are the rank's own
        assert_bits(values(models[rank]), before[rank])


@pytest.mark.cpu("the tensors of a device are always packed")
@pytest.mark.parametrize("section", [PerSyn(tau=1), PerSyn(tau=1, momentum="mix"), Easgd(tau=1, mode="sync")])
def test_tensors_that_are_not_packed_change_no_bit_and_no_count(section, monkeypatch):
    def body(comm: Rank) -> tuple[dict[str, torch.Tensor], int, int]:
        model = copy.deepcopy(models[comm.rank])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        strategy = exchange.build_exchange(
            Config(exchange=section), comm, model, optimizer, PauseSchedule(1000, None, comm.size)
        )
        strategy.resume(0, 0)
        for step in (1, 2, 3):
            sum((parameter + comm.rank).sin().sum() for parameter in model.parameters()).backward()
            optimizer.step()
            strategy.after_step(step)
        return values(model), strategy.counters.bytes_sent, len(comm.whats)

    models = [net(rank) for rank in range(2)]
    packed = together(2, body)
    monkeypatch.setattr(coalesce, "MIN_DIRECT_BYTES_PER_RANK", 1)
    for (found, sent, means), (expected, size, fewer) in zip(together(2, body), packed, strict=True):
        assert_bits(found, expected)
        assert sent == size
        assert means > fewer


@pytest.mark.parametrize("name", ["sync", "persyn", "easgd"])
def test_sums_of_values_that_mpi_takes_need_no_copy_and_have_the_same_bits(name, monkeypatch):
    """Of weights, of a center, of the float buffers of an evaluation."""
    kept: list[FlatBuffer] = []  # all of them, so that none has the memory of another
    make = FlatBuffer.__init__

    def noted(self: FlatBuffer, *given: Any, **keys: Any) -> None:
        make(self, *given, **keys)
        kept.append(self)

    monkeypatch.setattr(FlatBuffer, "__init__", noted)

    def body(comm: Rank, direct: bool) -> tuple[dict[str, torch.Tensor], set[int]]:
        comm.direct = direct
        model = net(comm.rank if name != "sync" else 0)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        config = Config(exchange={"sync": Sync(), "persyn": PerSyn(tau=1), "easgd": Easgd(tau=1, mode="sync")}[name])
        strategy = exchange.build_exchange(config, comm, model, optimizer, PauseSchedule(1000, None, comm.size))
        strategy.resume(0, 0)
        strategy.after_step(1)
        with strategy.consensus():
            return values(model), comm.handed

    direct = together(3, lambda comm: body(comm, direct=True))
    staged = together(3, lambda comm: body(comm, direct=False))
    gathered = {buffer._staging.data_ptr() for buffer in kept}
    assert all(handed and handed <= gathered for _, handed in direct)
    assert all(handed and not handed & gathered for _, handed in staged)
    for (found, _), (other, _) in zip(direct, staged, strict=True):
        assert_bits(found, other)


@pytest.mark.parametrize("by_itself", [False, True])
def test_a_server_has_no_part_in_the_mean_of_what_workers_hold(by_itself):
    def body(comm: Rank) -> torch.Tensor:
        strategy = DownpourStrategy.__new__(DownpourStrategy)
        exchange.Exchange.__init__(strategy, comm, nn.Identity(), PauseSchedule(1, None, 1))
        strategy.num_workers, strategy.is_worker = 3 - by_itself, comm.rank >= by_itself
        held = [torch.tensor([1.0 + comm.rank, 4.0])]
        strategy.merge_weight_averages(held)
        return held[0]

    for found in together(3, body):
        torch.testing.assert_close(found, torch.tensor([2.5 if by_itself else 2.0, 4.0]))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_weight_averages_of_16_bits_get_their_mean(dtype):
    def body(comm: Rank) -> torch.Tensor:
        held = [torch.tensor([1.0 + comm.rank, 4.0], dtype=dtype)]
        build("persyn", comm, net(0)).merge_weight_averages(held)
        return held[0]

    for found in together(2, body):
        assert found.tolist() == [1.5, 4.0]


def test_without_exchange_the_network_of_rank_0_is_taken_exactly():
    models = [net(rank) for rank in range(2)]
    expected = {name: value for name, value in values(models[0]).items() if is_float(name)}

    def body(comm: Rank) -> None:
        with build("none", comm, models[comm.rank]).consensus():
            assert_bits(values(models[comm.rank]), expected)

    together(2, body)


def test_after_an_error_inside_consensus_each_rank_has_its_own_back():
    models = [net(rank) for rank in range(2)]
    before = [values(model) for model in models]

    def body(comm: Rank) -> None:
        with (
            pytest.raises(ZeroDivisionError),
            build("sync", comm, models[comm.rank]).consensus(),
        ):
            raise ZeroDivisionError

    together(2, body)
    for model, own in zip(models, before, strict=True):
        assert_bits(values(model), own)


def test_consensus_leaves_gradients_and_the_optimisers_step_possible():
    models = [net(rank) for rank in range(2)]

    def body(comm: Rank) -> None:
        model = models[comm.rank]
        strategy = build("sync", comm, model)
        with strategy.consensus():
            pass
        model(torch.ones(2, 3)).sum().backward()
        assert model.first.weight.grad is not None
        assert all(parameter.is_leaf for parameter in model.parameters())

    together(2, body)


# --- sync --------------------------------------------------------------------------------------------------


def test_sync_averages_gradients_and_one_without_counts_as_zero():
    def body(comm: Rank) -> dict[str, torch.Tensor | None]:
        model = net(0)
        model.last.bias.requires_grad_(requires_grad=False)
        strategy = build("sync", comm, model)
        for place, parameter in enumerate(model.parameters()):
            if parameter.requires_grad:
                parameter.grad = torch.full_like(parameter, 10.0 * comm.rank + place)
        if comm.rank == 1:
            model.first.bias.grad = None
        model.spare.grad = None
        strategy.after_backward()
        return {name: parameter.grad for name, parameter in model.named_parameters()}

    for found in together(2, body):
        names = list(found)
        for place, name in enumerate(names):
            expected = 5.0 + place
            if name == "first.bias":
                expected = place / 2
            if name in {"last.bias", "spare"}:
                assert found[name] is None  # frozen, and used by no rank
            else:
                assert found[name].unique().tolist() == [expected], name


@pytest.mark.parametrize("size", [2, 3])
def test_ranks_in_sync_follow_one_rank_with_their_batches_joined(size):
    steps = range(5)

    def train(model: nn.Module, batches: Iterator[Any], strategy: exchange.Exchange) -> nn.Module:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        for step, (inputs, targets) in enumerate(batches, 1):
            nn.functional.mse_loss(model(inputs), targets).backward()
            strategy.after_backward()
            optimizer.step()
            optimizer.zero_grad()
            strategy.after_step(step)
        return model

    def body(comm: Rank) -> nn.Module:
        model = linear(0)
        return train(model, (batch(10 * step + comm.rank) for step in steps), build("sync", comm, model))

    def joined() -> Iterator[Any]:
        for step in steps:
            inputs, targets = zip(*(batch(10 * step + rank) for rank in range(size)), strict=True)
            yield torch.cat(inputs), torch.cat(targets)

    alone = linear(0)
    train(alone, joined(), build("sync", SingleProcess(), alone))
    models = together(size, body)
    for model in models:
        assert torch.equal(model.weight, models[0].weight)
        torch.testing.assert_close(model.weight, alone.weight, rtol=1e-12, atol=1e-14)
        torch.testing.assert_close(model.bias, alone.bias, rtol=1e-12, atol=1e-14)


def test_sync_counts_one_message_a_step_and_its_bytes():
    def body(comm: Rank) -> tuple[ExchangeCounters, int]:
        model = net(0)
        strategy = build("sync", comm, model)
        for step in (1, 2, 3):
            strategy.after_backward()
            strategy.after_step(step)
        return strategy.counters, sum(parameter.nbytes for parameter in model.parameters())

    for counters, size in together(2, body):
        assert (counters.sent, counters.received, counters.skipped) == (3, 3, 0)
        assert counters.bytes_sent == 3 * size
        assert counters.seconds_blocked > 0


# --- persyn ------------------------------------------------------------------------------------------------


def test_persyn_takes_the_mean_every_tau_steps_and_not_between():
    models = [net(rank) for rank in range(3)]
    before = [values(model) for model in models]
    expected = mean(models)
    seen: list[dict[int, dict[str, torch.Tensor]]] = [{} for _ in models]

    def body(comm: Rank) -> None:
        strategy = build("persyn", comm, models[comm.rank])
        for step in range(1, 4):
            strategy.after_backward()
            strategy.after_step(step)
            seen[comm.rank][step] = values(models[comm.rank])

    together(3, body)
    for rank in range(3):
        for step in (1, 2):
            assert_bits(seen[rank][step], before[rank])
        for name, value in seen[rank][3].items():
            if is_float(name):  # running statistics of the norm are sent too
                torch.testing.assert_close(value.double(), expected[name], rtol=1e-6, atol=0)
                assert torch.equal(value, seen[0][3][name])
            else:
                assert value == rank


@pytest.mark.parametrize("tau", [1, 2, 5])
def test_persyn_counts_a_message_every_tau_steps(tau):
    def body(comm: Rank) -> tuple[ExchangeCounters, int]:
        model = net(comm.rank)
        strategy = build("persyn", comm, model, tau=tau)
        for step in range(1, 11):
            strategy.after_step(step)
        return strategy.counters, sum(value.nbytes for value in weights_and_buffers(model))

    for counters, size in together(2, body):
        assert (counters.sent, counters.received) == (10 // tau,) * 2
        assert counters.bytes_sent == 10 // tau * size
        assert counters.seconds_blocked > 0


def test_persyn_takes_the_mean_after_a_share_of_the_steps():
    """After step t where floor(t rate) grows, wherever the run began; 0.1 is every tenth step exactly."""

    def body(comm: Rank) -> dict[float, list[int]]:
        found = {}
        for rate in (0.4, 0.1, 1.0, 1 / 3):
            strategy = build("persyn", comm, net(0), tau=None, rate=rate)
            sent = [0]
            for step in range(1, 101):
                strategy.after_step(step)
                sent.append(strategy.counters.sent)
            found[rate] = [step for step in range(1, 101) if sent[step] > sent[step - 1]]
        return found

    for found in together(2, body):
        assert found[0.4][:4] == [3, 5, 8, 10]
        assert found[0.1] == [*range(10, 101, 10)]
        assert found[1.0] == [*range(1, 101)]
        assert len(found[1 / 3]) == 33


def stepped(rank: int, kind: Callable[..., Optimizer], **keys: Any) -> tuple[nn.Module, Optimizer]:
    """A network and an optimizer that has made two steps with gradients of the rank's own."""
    model = net(rank)
    optimizer = kind(model.parameters(), lr=0.1, **keys)
    for step in (1, 2):
        for parameter in model.parameters():
            parameter.grad = torch.full_like(parameter, step + 10.0 * rank)
        optimizer.step()
    return model, optimizer


OPTIMIZERS = {
    "sgd": (torch.optim.SGD, {"momentum": 0.9}, {"momentum_buffer"}),
    "adam": (torch.optim.Adam, {}, {"exp_avg", "exp_avg_sq"}),
    "adagrad": (torch.optim.Adagrad, {}, {"sum"}),
    "rmsprop": (torch.optim.RMSprop, {"momentum": 0.5}, {"square_avg", "momentum_buffer"}),
}


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("momentum", ["keep", "mix", "reset"])
def test_persyn_treats_running_averages_as_it_is_told(name, momentum):
    kind, keys, averages = OPTIMIZERS[name]
    pairs = [stepped(rank, kind, **keys) for rank in range(2)]
    weights = mean([model for model, _ in pairs])

    def state(rank: int, key: str) -> torch.Tensor:
        model, optimizer = pairs[rank]
        return optimizer.state[model.first.weight][key]

    before = [{key: state(rank, key).clone() for key in averages} for rank in range(2)]
    counts = [state(rank, "step").clone() for rank in range(2)] if name != "sgd" else []

    def body(comm: Rank) -> None:
        model, optimizer = pairs[comm.rank]
        LocalSgdStrategy(
            comm, model, optimizer, PerSyn(tau=1, momentum=momentum), PauseSchedule(9, None, 2), seed=0
        ).after_step(1)

    together(2, body)
    for rank in range(2):
        torch.testing.assert_close(pairs[rank][0].first.weight.double(), weights["first.weight"], rtol=1e-6, atol=0)
        for key in averages:
            own, both = before[rank][key], (before[0][key] + before[1][key]) / 2
            expected = {"keep": own, "mix": both, "reset": torch.zeros_like(own)}[momentum]
            torch.testing.assert_close(state(rank, key), expected)
        if counts:
            # The number of steps is no average; but one that forgets its averages corrects them as a new one does.
            assert state(rank, "step") == (0 if momentum == "reset" else counts[rank])
    if momentum != "keep":
        assert not torch.equal(before[0][min(averages)], before[1][min(averages)])


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_running_averages_are_all_of_them_and_nothing_else(name):
    kind, keys, averages = OPTIMIZERS[name]
    model, optimizer = stepped(0, kind, **keys)
    state = optimizer.state[model.first.weight]
    state |= {"rate": torch.ones(1), "seen": torch.ones_like(model.first.weight, dtype=torch.int64), "name": "text"}
    found = running_averages(optimizer)
    assert len(found) == len(averages) * len(list(model.parameters()))
    expected = {id(state[key]) for state in optimizer.state.values() for key in averages}
    assert {id(value) for value in found} == expected


def test_persyn_every_step_without_momentum_is_sync():
    """The mean of the stepped weights is the weights stepped by the mean gradient."""

    def body(name: str) -> Callable[[Rank], torch.Tensor]:
        def train(comm: Rank) -> torch.Tensor:
            model = linear(0)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            config = Sync() if name == "sync" else PerSyn(tau=1)
            strategy = exchange.build_exchange(
                Config(exchange=config), comm, model, optimizer, PauseSchedule(9, None, 2)
            )
            for step in range(1, 5):
                inputs, targets = batch(10 * step + comm.rank)
                nn.functional.mse_loss(model(inputs), targets).backward()
                strategy.after_backward()
                optimizer.step()
                optimizer.zero_grad()
                strategy.after_step(step)
            return model.weight.detach()

        return train

    for one, other in zip(together(2, body("sync")), together(2, body("persyn")), strict=True):
        torch.testing.assert_close(one, other, rtol=1e-12, atol=1e-14)


# --- stopping ----------------------------------------------------------------------------------------------


def test_alone_a_request_stops_at_once():
    strategy = build("sync", SingleProcess(), net(0))
    assert [strategy.check_pause(step, requested=step == 2) for step in (1, 2)] == [None, Pause.STOP]


@pytest.mark.parametrize("name", STRATEGIES)
@pytest.mark.parametrize("asked_at", [1, 3, 4, 5, 7, 8, 9])
def test_all_ranks_stop_at_the_same_step_soon_after_one_was_asked(name, asked_at):
    def body(comm: Rank) -> int:
        strategy = build(name, comm, net(0))
        for step in range(1, 100):
            if strategy.check_pause(step, requested=comm.rank == 1 and step >= asked_at):
                strategy.close()
                return step
        raise AssertionError("nobody stopped")

    stops = together(2, body)
    assert stops[0] == stops[1]
    assert stops[0] % STOP_VOTE_EVERY == 0
    assert asked_at < stops[0] <= asked_at + 2 * STOP_VOTE_EVERY


def test_without_a_request_nobody_stops():
    def body(comm: Rank) -> list[bool]:
        strategy = build("sync", comm, net(0))
        answers = [strategy.check_pause(step, requested=False) for step in range(1, 50)]
        strategy.close()
        return answers

    assert together(3, body) == [[None] * 49] * 3


def test_nobody_waits_for_a_stop_vote_before_the_next_one():
    world = World(2)
    first, second = (build("sync", Rank(world, rank), net(0)) for rank in range(2))
    for step in range(1, 2 * STOP_VOTE_EVERY):  # while the other rank is still on its way
        assert not first.check_pause(step, requested=True)
    assert not second.check_pause(STOP_VOTE_EVERY, requested=False)
    assert first.check_pause(2 * STOP_VOTE_EVERY, requested=True)
    assert second.check_pause(2 * STOP_VOTE_EVERY, requested=False)


def test_a_stop_vote_that_is_open_at_the_end_is_waited_for():
    world = World(2)
    strategies = [build("sync", Rank(world, rank), net(0)) for rank in range(2)]
    for strategy in strategies:
        assert not strategy.check_pause(STOP_VOTE_EVERY, requested=False)
    for strategy in strategies:
        strategy.close()
        assert strategy._stop_vote is None
        strategy.close()
    assert [len(answers) for answers in world.questions] == [2]


# --- what is sent ------------------------------------------------------------------------------------------


def test_weights_and_float_buffers_travel_each_once():
    model = net(0)
    model.tied = model.first
    found = weights_and_buffers(model)
    assert len(found) == len(list(model.parameters())) + 2  # running mean and variance
    assert all(not value.requires_grad and value.is_floating_point() for value in found)
    found[0].add_(1)
    assert torch.equal(found[0], model.spare.detach())  # no copies: what is put in is in the model


# --- how far apart they are --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "config",
    [NoExchange(consensus_every=4), PerSyn(tau=2, consensus_every=4), Easgd(tau=4, mode="sync", consensus_every=4)],
)
def test_the_consensus_error_is_measured_before_an_exchange_and_recorded_in_time(config):
    """Pauses in between change nothing; few enough weights that the sketch is exact."""

    def body(comm: Rank) -> Any:
        model = nn.Linear(5, 3, bias=False)
        with torch.no_grad():
            model.weight.fill_(0.0)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        strategy = exchange.build_exchange(
            Config(exchange=config), comm, model, optimizer, PauseSchedule(1000, None, comm.size)
        )
        before = {}
        strategy.resume(0, 0)
        for step in range(1, 15):
            with torch.no_grad():
                model.weight.add_(torch.full((3, 5), float(comm.rank + 1) * step))
            before[step] = model.weight.detach().double().flatten().clone()
            strategy.after_step(step)
            if step in {6, 12}:
                strategy.quiesce()
                strategy.resume(0, step)
        told = list(strategy.consensus_errors)
        strategy.quiesce()
        assert strategy.consensus_errors == told  # the last had come back at the pause
        return before, told

    befores, told = zip(*together(3, body), strict=True)
    assert told[0] == told[1] == told[2]
    assert [step for step, _ in told[0]] == [4, 8, 12]
    for step, error in told[0]:
        weights = torch.stack([before[step] for before in befores])
        assert error == pytest.approx(float(((weights - weights.mean(0)) ** 2).sum()), rel=1e-5)
        assert error > 0


def test_a_sketch_that_is_late_on_one_rank_starts_at_the_same_place_on_all(monkeypatch):
    """On a CUDA device it has to be waited for: means are told apart by the order in which they start."""
    late = {}
    monkeypatch.setattr(CountSketch, "ready", lambda _sketch, *, wait=False: wait or not late[threading.get_ident()])

    def body(comm: Rank) -> list[str]:
        late[threading.get_ident()] = comm.rank == 1
        strategy = build("persyn", comm, net(comm.rank), consensus_every=4, tau=4)
        strategy.resume(0, 0)
        for step in range(1, 10):
            strategy.after_step(step)
        strategy.quiesce()
        return [what for what in comm.whats if "measure" in what or "average" in what]

    first, second = together(2, body)
    assert first == second
    assert len(first) >= 4


def test_nothing_is_measured_where_nobody_asks():
    def body(comm: Rank) -> list[str]:
        strategy = build("persyn", comm, net(comm.rank), consensus_every=None, tau=50)
        strategy.resume(0, 0)
        for step in range(1, 10):
            strategy.after_step(step)
        strategy.quiesce()
        return comm.whats

    assert together(2, body) == [["compare buffers"] * 2] * 2  # of the custom model, at the start and in the pause


@pytest.mark.parametrize(("dtype", "unit"), [(torch.float64, 1 + 2**-40), (torch.complex64, 1 + 2j)], ids=str)
def test_a_few_weights_of_another_dtype_lose_nothing_in_means_of_gradients_and_of_weights(dtype, unit):
    def body(comm: Rank) -> list[Any]:
        value = torch.full((1,), unit * (1 + 2 * comm.rank), dtype=dtype)
        model = nn.ParameterList([torch.ones(9), value.clone()])
        sync = SyncStrategy(comm, model, PauseSchedule(1, None, 1))
        model[1].backward(value)
        sync.after_backward()
        LocalSgdStrategy(
            comm, model, torch.optim.SGD(model), PerSyn(tau=1), PauseSchedule(1, None, 1), seed=0
        ).synchronize(1)
        return [model[1].grad.item(), model[1].item()]

    assert together(2, body) == [[2 * unit] * 2] * 2
