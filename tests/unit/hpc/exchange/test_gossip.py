"""Gossip among ranks that are threads of this process: what is conserved, whatever their speeds, and how it fails."""

import threading
import time
from types import SimpleNamespace

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.exchange import push_sum
from structlearn.hpc.exchange.messages import progress_thread
from structlearn.hpc.exchange.messages.exchanged_tensors import weights_and_buffers
from structlearn.hpc.exchange.messages.pause_schedule import Pause
from structlearn.hpc.exchange.study.replay import EventKind
from structlearn.hpc.runtime.errors import ConfigError, RankTimeoutError
from tests.support import channel
from tests.support.channel import World, together
from tests.support.gossip_ranks import NEVER, Run, bits, moved

PROGRESS = ("inline", "thread")


# --- what is conserved ---------------------------------------------------------------------------------

CHAOS = {
    "size": st.integers(2, 5),
    "seed": st.integers(0, 2**20),
    "rho": st.floats(0.05, 1.0),
    "slices": st.sampled_from([1, 1, 2, 5]),
    "progress": st.sampled_from(PROGRESS),
    "payload": st.sampled_from(["float32", "float32", "bfloat16", "int8"]),
    "peers": st.sampled_from(["uniform", "ring", "exponential"]),
    "momentum": st.sampled_from(["keep", "mix", "reset"]),
    "steps": st.integers(1, 25),
    "every": st.none() | st.integers(1, 10),
    "epochs": st.integers(1, 2),
    "speeds": st.lists(st.sampled_from([0.0, 0.0005, 0.003]), min_size=5, max_size=5),
    "delay_s": st.sampled_from([0.0, 0.001, 0.008]),
    "eager": st.sampled_from([0.0, 0.5, 1.0]),
    "restart": st.booleans(),
    "asked_at": st.none() | st.integers(1, 20),
    "consensus_every": st.none() | st.integers(1, 5),
}


@pytest.mark.slow
@given(**CHAOS)
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
def test_whatever_the_speeds_nothing_is_lost(size, seed, delay_s, eager, epochs, speeds, restart, asked_at, **keys):
    world = World(size, seed, delay_s, eager)

    def body(comm):
        run = Run(comm, seed=seed, **keys)
        before, reasons, asked = run.mean(), [], asked_at if comm.rank == size - 1 else None
        while run.epoch < epochs:
            why = run.until_pause(lambda: speeds[comm.rank], asked)
            reasons.append(why)
            if why is Pause.STOP:
                asked = None
            run.check()
            if keys["payload"] == "float32":
                assert (run.mean() - before).abs().max() <= 1e-6 * before.abs().max()
            if restart:
                run.restart()
        run.exchange.close()
        return reasons, run.events, run.taken, run.exchange.counters, run.exchange.consensus_errors

    reasons, logs, taken, counters, errors = zip(*together(world, body), strict=True)
    assert len(set(map(tuple, reasons))) == 1  # all pause alike
    assert moved(logs, EventKind.SEND) == moved(logs, EventKind.RECEIVE)
    assert sum(map(len, moved(logs, EventKind.SEND).values())) == sum(each.sent for each in counters)
    assert world.left() == (0, 0)
    assert sum(taken) >= epochs * keys["steps"] * size
    assert all(each == errors[0] for each in errors)


@pytest.mark.parametrize("progress", PROGRESS)
def test_own_push_sum_weights_follow_from_what_was_sent_and_received(progress):
    def body(comm):
        run = Run(comm, steps=30, rho=0.7, progress=progress)
        run.until_pause(lambda: 0.0005)
        run.exchange.close()
        own = push_sum.INITIAL_WEIGHT
        for kind, rank, _, stands, units in run.events:
            assert rank == comm.rank
            if kind is EventKind.SEND:
                assert (stands, units) == push_sum.split_weight(own)
                own = stands
            elif kind is EventKind.RECEIVE:
                assert stands == own
                own += units
        assert run.exchange.push_sum_weights == [own]
        return run.events

    logs = together(World(3, delay_s=0.001), body)
    assert all(kind in {kind for log in logs for kind, *_ in log} for kind in EventKind)


@pytest.mark.parametrize("slices", [1, 2, 3])
@pytest.mark.parametrize("size", [4, 5])
def test_every_slice_reaches_everybody_on_an_exponential_graph(size, slices):
    """Were slices and distances to turn together, a slice might travel even distances only."""

    def body(comm):
        run = Run(comm, steps=60, rho=1.0, peers="exponential", slices=slices)
        with torch.no_grad():
            for value in weights_and_buffers(run.model):
                value.fill_(float(comm.rank))
        run.until_pause(lambda: 0.0002)
        run.exchange.close()
        return torch.cat([value.reshape(-1) for value in weights_and_buffers(run.model)])

    found = torch.stack(together(World(size), body))
    assert (found.amax(0) - found.amin(0)).max() < 0.5  # apart by size - 1 at the start


# --- one message ---------------------------------------------------------------------------------------


def one_message(momentum, **keys):
    """(rank 1 before, after) one message of rank 0: (weights and buffers, running averages)."""

    def body(comm):
        run = Run(comm, steps=1, rho=1.0 if comm.rank == 0 else NEVER, momentum=momentum, peers="ring", **keys)
        run.exchange.resume(0, 0)
        run.put_gradients()  # momentum: mix has made the running averages meanwhile, with gradients of its own
        run.optimizer.step()
        held = [run.optimizer.state[parameter]["momentum_buffer"] for parameter in run.model.parameters()]
        before = [value.clone() for value in weights_and_buffers(run.model)], [value.clone() for value in held]
        run.taken = 1
        run.exchange.after_step(1)
        while run.exchange.check_pause(run.taken, requested=False) is None:
            run.taken += 1
        run.exchange.quiesce()
        run.exchange.close()
        assert run.exchange.counters.sent == (1 if comm.rank == 0 else 0)
        return before, (weights_and_buffers(run.model), held)

    return together(World(2), body)


@pytest.mark.parametrize("progress", PROGRESS)
@pytest.mark.parametrize("momentum", ["keep", "mix", "reset"])
def test_a_message_moves_the_receiver_by_its_share_and_momentum_as_asked(momentum, progress):
    (sender, sender_after), (old, new) = one_message(momentum, progress=progress)
    for came, own, mixed in zip(sender[0], old[0], new[0], strict=True):  # c = (1/2) / (1 + 1/2)
        torch.testing.assert_close(mixed, own + (came - own) / 3, rtol=1e-6, atol=1e-6)
    for came, own, mixed in zip(sender[1], old[1], new[1], strict=True):
        assert (came != own).all()
        expected = {"keep": own, "mix": own + (came - own) / 3, "reset": torch.zeros_like(own)}[momentum]
        torch.testing.assert_close(mixed, expected, rtol=1e-6, atol=0)
    for before, after in zip(sender, sender_after, strict=True):  # who sends keeps all
        assert all(map(torch.equal, before, after, strict=True))


@pytest.mark.parametrize("slices", [2, 5])
def test_a_slice_carries_the_running_averages_of_its_own_weights(slices):
    _, (old, new) = one_message("mix", slices=slices)
    weights, averages = (
        [before != after for before, after in zip(*pair, strict=True)] for pair in zip(old, new, strict=True)
    )
    assert 0 < sum(int(moved.sum()) for moved in weights) < sum(moved.numel() for moved in weights)
    for weight, average in zip(weights, averages, strict=False):  # buffers come last, and have none
        assert torch.equal(weight, average)


@pytest.fixture
def matrices(tmp_path):
    """Two files of numbers for three ranks."""
    for name, chance in (("one", 0.5), ("other", 0.25)):
        rows = f"0 {chance} {1 - chance}\n{1 - chance} 0 {chance}\n{chance} {1 - chance} 0\n"
        (tmp_path / name).write_text(rows)
    return [str(tmp_path / name) for name in ("one", "other")]


def test_a_run_resumes_with_the_matrix_that_it_began_with(matrices):
    def body(comm):
        run = Run(comm, peers="matrix", matrix=matrices[0])
        state = run.exchange.state_dict()
        run.restart()
        other = Run(comm, peers="matrix", matrix=matrices[1])
        with pytest.raises(ConfigError, match=r"exchange\.matrix: .* has changed since this run was trained"):
            other.exchange.load_state_dict(state)

    together(World(3), body)


@pytest.mark.parametrize("progress", PROGRESS)
def test_the_time_that_a_rank_waits_at_a_pause_is_counted(progress, monkeypatch):
    waits = threading.Event()
    start, wait_for_report = progress_thread.Transport.start, progress_thread.Transport.wait_for_report

    def start_rank_1_late(transport):
        assert transport._channel.rank == 0 or waits.wait(channel.PATIENCE_S)
        start(transport)

    def announce_wait(*arguments):
        waits.set()
        wait_for_report(*arguments)

    monkeypatch.setattr(progress_thread.Transport, "start", start_rank_1_late)
    monkeypatch.setattr(progress_thread.Transport, "wait_for_report", announce_wait)

    def body(comm):
        run = Run(comm, steps=4, progress=progress)
        begun, counters = time.perf_counter(), run.exchange.counters
        run.exchange.resume(0, 0)
        blocked = [counters.seconds_blocked]
        while run.step() is None:
            time.sleep(0.02 * comm.rank)  # the other one is soon far ahead
        blocked.append(counters.seconds_blocked)
        run.exchange.quiesce()
        blocked.append(counters.seconds_blocked)
        with run.exchange.consensus():
            pass
        run.exchange.close()
        return [*blocked, counters.seconds_blocked, time.perf_counter() - begun]

    quick, slow = together(World(2), body)
    assert 0 < quick[0] < quick[1] < quick[2] < quick[3] < quick[4]
    assert 0 < slow[0] <= slow[1] < slow[2] < slow[3] < slow[4]


def test_the_thread_is_on_the_device_of_its_rank(monkeypatch):
    """CUDA keeps the device for each thread: on another one, a context of its own would take memory."""
    seen = []
    cuda = SimpleNamespace(
        is_initialized=lambda: True,
        current_device=lambda: 3,
        set_device=lambda device: seen.append((threading.current_thread().name, device)),
    )
    monkeypatch.setattr(progress_thread, "torch", SimpleNamespace(cuda=cuda))

    def body(comm):
        run = Run(comm, steps=3, progress="thread")
        run.until_pause()
        run.exchange.close()

    together(World(2), body)
    assert seen == [("exchange", 3)] * 2


def test_integer_buffers_stay_where_they_are():
    def body(comm):
        run = Run(comm, steps=5, rho=1.0)
        run.model.norm.num_batches_tracked.fill_(comm.rank + 1)
        run.until_pause()
        run.exchange.close()
        return int(run.model.norm.num_batches_tracked)

    assert together(World(2), body) == [1, 2]


@pytest.mark.parametrize("progress", PROGRESS)
def test_pushes_that_are_skipped_do_not_halve_the_push_sum_weight(progress):
    world = World(2, eager=0.0)
    world.held.add((0, 1))

    def body(comm):
        run = Run(comm, rho=1.0 if comm.rank == 0 else NEVER, progress=progress)
        run.exchange.resume(0, 0)
        for _ in range(20):
            assert run.step() is None
        if comm.rank == 0:
            assert (run.exchange.counters.sent, run.exchange.counters.skipped) == (1, 19)
            assert run.exchange.push_sum_weights == [push_sum.INITIAL_WEIGHT // 2]
            world.held.clear()
        comm.barrier("the message may go")
        while run.step(requested=True) is None:
            pass
        run.exchange.quiesce()
        run.check()
        run.exchange.close()

    together(world, body)


def test_a_message_that_was_taken_during_a_step_does_not_hold_up_the_next_push():
    world = World(2, eager=0.0)
    world.held.add((0, 1))

    def body(comm):
        run = Run(comm, rho=1.0 if comm.rank == 0 else NEVER, progress="inline")
        run.exchange.resume(0, 0)
        run.step()
        comm.barrier("the message is under way, and expected")
        world.held.clear()
        run.step()
        counted = run.exchange.counters.sent, run.exchange.counters.skipped
        while run.step(requested=True) is None:
            pass
        run.exchange.quiesce()
        run.check()
        run.exchange.close()
        return counted

    assert together(world, body) == [(2, 0), (0, 0)]


def test_a_rank_with_too_little_push_sum_weight_keeps_it():
    def body(comm):
        run = Run(comm, steps=20, rho=1.0 if comm.rank == 0 else NEVER)
        if comm.rank == 0:
            run.exchange.push_sum_weights = [5]
        run.until_pause(lambda: 0.002)
        run.exchange.close()
        return run.exchange.push_sum_weights[0], run.exchange.counters

    (poor, counters), (rich, _) = together(World(2), body)
    assert poor == 1
    assert rich == push_sum.INITIAL_WEIGHT + 4
    assert counters.sent == 3  # 5 = 3 + 2, 3 = 2 + 1, 2 = 1 + 1, and 1 stays
    assert counters.skipped > 0


# --- pauses --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("slow", [0.0, 0.004])
def test_ranks_do_not_run_past_a_pause(slow):
    """A rank makes its part of what is left, and then waits for news: by two steps each, at most, inline."""
    size, steps = 3, 40

    def body(comm):
        run = Run(comm, steps=steps, rho=0.2)
        run.until_pause(lambda: slow * comm.rank)
        run.exchange.close()
        return run.taken, run.exchange.global_step(run.taken)

    taken, made = zip(*together(World(size), body), strict=True)
    assert steps * size <= sum(taken) <= steps * size + 2 * size
    assert set(made) == {sum(taken) // size}
    if slow:
        assert taken[0] > steps > taken[2]  # they train at their own speed


def test_a_pause_that_is_noted_after_its_report_is_not_waited_past():
    """The thread may be stopped between the two, and no other sum follows a pause."""

    def body(comm):
        run = Run(comm, steps=1000, rho=0.0001)
        run.exchange.resume(0, 0)
        transport = run.exchange._transport

        def wait(done, mix):
            transport.agreement.pause = Pause.EPOCH
            assert done()

        transport.wait_for_report, run.exchange._wait_at_step = wait, 0
        return run.exchange.check_pause(1, requested=False)

    assert together(World(2), body) == [Pause.EPOCH] * 2


@pytest.mark.parametrize("progress", PROGRESS)
def test_one_rank_that_is_asked_stops_all(progress):
    def body(comm):
        run = Run(comm, rho=0.3, progress=progress)
        why = run.until_pause(lambda: 0.0005, 10 if comm.rank == 1 else None)
        run.check()
        run.exchange.close()
        return why

    assert together(World(3), body) == [Pause.STOP] * 3


def test_the_end_of_an_epoch_comes_before_a_stop():
    def body(comm):
        run = Run(comm, steps=1)
        why = run.until_pause(asked_at=1)
        run.exchange.close()
        return why

    assert together(World(2), body) == [Pause.EPOCH] * 2


# --- consensus -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("slices", [1, 3])
def test_consensus_is_the_weighted_mean_and_each_rank_gets_its_own_back(slices):
    def body(comm):
        run = Run(comm, steps=15, rho=0.9, slices=slices)
        run.until_pause(lambda: 0.001 * comm.rank)
        whole, before = run.mean(), bits(run.model)
        with run.exchange.consensus():
            inside = torch.cat([value.reshape(-1) for value in weights_and_buffers(run.model)])
        assert all(map(torch.equal, bits(run.model), before, strict=True))
        torch.testing.assert_close(inside.double(), whole, rtol=1e-6, atol=1e-6)
        masses = comm.all_gather(run.exchange.push_sum_weights, "masses")
        run.exchange.close()
        return inside, masses

    found = together(World(3), body)
    assert all(torch.equal(inside, found[0][0]) for inside, _ in found)
    assert len({units for masses in found[0][1] for units in masses}) > 1  # else the weights would not be seen


@pytest.mark.parametrize("progress", PROGRESS)
def test_the_consensus_error_is_measured_while_they_train(progress):
    """Few enough weights that the sketch is exact; nobody pushes, so that the error stays."""

    def body(comm):
        run = Run(comm, steps=60, rho=NEVER, progress=progress, consensus_every=10)
        weights = torch.cat([parameter.detach().reshape(-1) for parameter in run.model.parameters()]).double()
        run.until_pause(lambda: 0.001)
        run.exchange.close()
        return weights, run.exchange.consensus_errors, run.taken

    weights, errors, taken = zip(*together(World(3), body), strict=True)
    expected = float(((torch.stack(weights) - torch.stack(weights).mean(0)) ** 2).sum())
    assert errors[0] == errors[1] == errors[2]
    assert len(errors[0]) >= 1
    steps = [step for step, _ in errors[0]]
    assert steps == sorted(set(steps))
    assert max(steps) <= round(sum(taken) / 3)  # asynchronous ranks may overshoot the 60 steps
    # several parameters share places of the sketch under random signs: right on average, within some per cent here
    assert all(error == pytest.approx(expected, rel=0.6) for _, error in errors[0])
    assert len({error for _, error in errors[0]}) == 1


# --- alone ---------------------------------------------------------------------------------------------


def test_alone_it_changes_nothing_and_pauses_as_planned():
    run = Run(SingleProcess(), steps=4, every=3, rho=1.0, progress="thread")
    before = bits(run.model)
    reasons = []
    while run.epoch < 2:
        reasons.append((run.until_pause(), run.taken))
        run.restart()
    assert reasons == [(Pause.SAVE, 3), (Pause.EPOCH, 4), (Pause.SAVE, 6), (Pause.EPOCH, 8)]
    with run.exchange.consensus():
        assert all(map(torch.equal, bits(run.model), before, strict=True))
    assert run.exchange.push_sum_weights == [push_sum.INITIAL_WEIGHT]
    assert (run.exchange.counters.sent, run.exchange.counters.mass) == (0, 1.0)
    assert run.exchange.global_step(5) == 5
    run.exchange.resume(2, 8)
    assert run.step(requested=True) is Pause.STOP
    run.exchange.close()


# --- deadlines -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("progress", PROGRESS)
def test_a_rank_that_does_not_respond_is_an_error_that_says_what_was_waited_for(progress):
    def body(comm):
        run = Run(comm, rho=NEVER, progress=progress, deadline_s=0.3)
        if comm.rank == 1:
            comm.all_gather(0, "count steps")  # as resume() does; then it says nothing any more
            run.exchange.buffers.start(shares_changing=True)
            return
        run.exchange.resume(0, 0)
        with pytest.raises(RankTimeoutError, match=r"another rank to report its progress .*compute.deadline_s: 0.3"):
            run.on(0.001)

    together(World(2), body)


@pytest.mark.parametrize("progress", PROGRESS)
def test_a_rank_that_waits_at_a_pause_for_one_that_does_not_respond_says_so(progress):
    def body(comm):
        run = Run(comm, steps=2, rho=NEVER, progress=progress, deadline_s=0.3)
        if comm.rank == 1:
            comm.all_gather(0, "count steps")  # as resume() does; then it says nothing any more
            run.exchange.buffers.start(shares_changing=True)
            return
        run.exchange.resume(0, 0)
        with pytest.raises(RankTimeoutError, match="another rank to report its progress"):
            run.on(0.0)

    together(World(2), body)


@pytest.mark.parametrize("progress", PROGRESS)
def test_a_message_that_nobody_takes_is_an_error_that_names_the_receiver(progress):
    world = World(3, eager=0.0)
    world.held.update({(0, 1), (0, 2)})
    over = []

    def body(comm):
        run = Run(comm, rho=1.0 if comm.rank == 0 else NEVER, progress=progress, peers="ring")
        run.exchange.resume(0, 0)
        if comm.rank == 0:
            channel.shorten_deadline(run.exchange, 0.5)
            try:
                with pytest.raises(RankTimeoutError, match=r"another rank to receive a gossip message \(rank 1\)"):
                    run.on(0.001)
            finally:
                over.append(True)
            return
        while not over:  # reports come, only messages do not
            run.step()
            time.sleep(0.001)
        run.exchange.abandon_communication()

    together(world, body)


@pytest.mark.parametrize("progress", PROGRESS)
def test_a_rank_that_does_not_come_to_rest_is_an_error(progress):
    def body(comm):
        run = Run(comm, steps=5, rho=0.5, progress=progress)
        run.exchange.resume(0, 0)
        while run.step() is None:
            time.sleep(0.001)
        if comm.rank == 0:
            channel.shorten_deadline(run.exchange, 0.3)
            with pytest.raises(RankTimeoutError, match=r"another rank to .*gossip message"):
                run.exchange.quiesce()
        run.exchange.abandon_communication()

    together(World(2), body)


@pytest.mark.parametrize("progress", PROGRESS)
def test_a_message_that_arrives_damaged_ends_the_run(progress):
    world = World(2)
    over = []

    def body(comm):
        run = Run(comm, rho=1.0 if comm.rank == 0 else NEVER, progress=progress)
        run.exchange.resume(0, 0)
        if comm.rank == 0:
            spoil(world.networks[0])
        try:
            while not over:
                run.step()
                time.sleep(0.001)
        except Exception as error:  # noqa: BLE001 - it is looked at below
            over.append(error)
            return str(error)
        finally:
            run.exchange._transport.abandon()
        return None

    def spoil(network):
        original = network.deliver

        def deliver(to):
            for flight in network.flying[0, 1]:
                flight.content = flight.content[:-4] + b"\xff\x00\xff\x00"
            original(to)

        network.deliver = deliver

    world.eager = 1.0  # the sender does not look at it any more
    answers = together(world, body)
    assert "damaged payload; the network between the ranks is faulty" in answers[1]


def test_a_rank_that_is_lost_in_the_consensus_leaves_the_others_their_networks():
    def lose(*_):
        raise ConnectionError

    def body(comm):
        run = Run(comm, rho=NEVER, progress="inline")
        before = [value.clone() for value in weights_and_buffers(run.model)]
        comm.all_reduce_ = lose
        with pytest.raises(ConnectionError), run.exchange.consensus():
            pass
        return all(map(torch.equal, weights_and_buffers(run.model), before, strict=True))

    assert together(World(2), body) == [True, True]
