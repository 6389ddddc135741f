"""`structlearn.optimizer` with `local_sgd` and `gossip` on two ranks. Arguments: a folder, and names of bodies."""

import copy
import sys
import traceback
from contextlib import contextmanager
from unittest.mock import patch

import pytest
import torch
from own_loop_bodies import (
    RANK,
    WORLD,
    Messages,
    accuracy,
    batch,
    is_same_on_all_ranks,
    network,
    saved_and_loaded,
    size,
)
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

import structlearn
from structlearn import methods as m
from structlearn.hpc.own_loop.exit_guard import ExitGuard

EXCHANGES = [m.local_sgd(), m.gossip(), m.async_mean()] if WORLD.has_channels else [m.local_sgd()]


@contextmanager
def script(warnings=0):
    """Treat the block as a whole script, in which rank 0 gets this many warnings of identical batches."""
    with Messages() as seen, patch.object(ExitGuard, "arm", autospec=True, side_effect=ExitGuard.arm) as arm:
        yield
        for call in arm.call_args_list[::-1]:
            call.args[0].end_script()
    others = [text for text in seen if not text.startswith(("auto: chose", "auto: the learning rate is"))]
    alarms = [text for text in others if "rank" in text or "run." in text or "diverged" in text]
    assert len(alarms) == (0 if RANK else warnings), alarms
    assert all("identical batches" in text and "structlearn.rank()" in text for text in alarms)


def train(forward, optimizer, steps, data=batch):
    for step in steps:
        x, y = data(step)
        optimizer.zero_grad()
        nn.functional.cross_entropy(forward(x), y).backward()
        optimizer.step()


def same_batch(step):
    return batch(step, rank=0)


def check_saved_is_evaluated(model):
    x, fresh = batch(0)[0], network().eval()
    fresh.load_state_dict(saved_and_loaded(model.state_dict()))
    with torch.no_grad():
        assert fresh(x).equal(model.eval()(x))
    model.train()


def body_a_script_learns_its_rank():
    assert (structlearn.rank(), structlearn.world_size()) == (RANK, WORLD.size)


def body_auto_knows_the_ranks_and_still_says_so_after_the_last_step():
    for exchange in EXCHANGES:
        with script():
            model = network()
            optimizer = structlearn.optimizer(model, exchange, steps=2)
            train(model, optimizer, range(2))
            assert "because 2 ranks average their steps" in optimizer.explain()


def body_all_hold_one_model_after_the_last_step_and_can_go_on():
    for exchange in EXCHANGES:
        for further in (0, 3, 3 * RANK):
            with script():
                model = network()
                optimizer = structlearn.optimizer(model, exchange, steps=12)
                for step in range(12):
                    if RANK == 0 and step % 6 == 0:
                        check_saved_is_evaluated(model)
                        optimizer.state_dict()
                    train(model, optimizer, [step])
                check_saved_is_evaluated(model)
                if RANK == 0:
                    optimizer.load_state_dict(saved_and_loaded(optimizer.state_dict()))
                assert is_same_on_all_ranks(model), exchange
                train(model, optimizer, range(further))


def body_ranks_may_take_any_number_of_steps_and_cast_their_models():
    for exchange in [*EXCHANGES, m.local_sgd(tau=2)]:
        for steps, taken in ((None, [25, 3]), (None, [0, 3]), (20, [3, 22])):
            with script():
                model = network()
                train(model, structlearn.optimizer(model, exchange, steps=steps), range(taken[RANK % 2]))
                check_saved_is_evaluated(model)
                model.eval().half().requires_grad_(False)


def body_the_averages_of_ranks_with_opposite_data_stay_together():
    for exchange in (m.local_sgd(correction=False), m.gossip(progress="inline", correction=False))[: len(EXCHANGES)]:
        with script():
            torch.manual_seed(0)
            model = nn.Linear(1, 256)
            optimizer = structlearn.optimizer(model, m.schedule_free(lr=0.1), exchange)
            for _ in range(200):
                optimizer.zero_grad()
                (model.bias - (-1) ** RANK).square().sum().backward()
                optimizer.step()
                WORLD.barrier("keep the ranks level")
            biases = WORLD.all_gather(model.state_dict()["bias"].mean().item(), "compare")
            assert max(biases) - min(biases) < 0.5, (exchange, biases)


def body_pruning_resumes_from_the_state_dicts_of_rank_0():
    for exchange in EXCHANGES:
        methods = m.budget(flops=0.5), exchange
        with script():
            model = network()
            optimizer = structlearn.optimizer(model, *methods, steps=60)
            train(model, optimizer, range(20))
            saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
        weights, state = from_rank_0(saved)
        with script():
            model = network()
            optimizer = structlearn.optimizer(model, *methods, steps=60)
            model.load_state_dict(weights)
            optimizer.load_state_dict(state)
            train(model, optimizer, range(20, 60))
            assert is_same_on_all_ranks(model), exchange
            assert size(model) < 0.55 * size(network())
            assert accuracy(model) > 0.6


def from_rank_0(state):
    if RANK == 0:
        torch.save(state, f"{sys.argv[1]}/state.pt")
    WORLD.barrier("save")
    return torch.load(f"{sys.argv[1]}/state.pt", weights_only=True)


def body_pruning_ends_although_a_rank_has_left_or_expects_other_steps():
    for exchange in EXCHANGES:
        for steps, taken in ((20, 2 if RANK else 20), (20, 20 if RANK else 0), (20 + 5 * RANK, 20 + 5 * RANK)):
            with script():
                model = network()
                train(model, structlearn.optimizer(model, m.budget(flops=0.5), exchange, steps=steps), range(taken))
                assert taken < steps or size(model) < 0.55 * size(network())


def body_a_model_may_be_cast_after_the_line_and_get_a_second_one():
    for exchange in EXCHANGES:
        with script():
            model = network()
            optimizer = structlearn.optimizer(model, exchange)
            model.double()
            for steps in (4 + RANK, 5):
                train(model, optimizer, range(steps), lambda step: (batch(step)[0].double(), batch(step)[1]))
                optimizer = structlearn.optimizer(model, exchange, steps=5)
            assert is_same_on_all_ranks(model)


def body_steps_may_have_closures_and_a_model_may_be_compiled():
    for exchange in EXCHANGES:
        with script(warnings=1):
            model = nn.Linear(6, 3)
            optimizer = structlearn.optimizer(model, exchange, steps=3)
            compiled = torch.compile(model, backend="eager", fullgraph=True)
            for _ in range(3):
                optimizer.zero_grad()
                optimizer.step(lambda compiled=compiled: compiled(same_batch(0)[0]).square().mean().backward())
            assert is_same_on_all_ranks(model)


def body_identical_batches_are_warned_of_once():
    def other_targets(step):
        return same_batch(step)[0], batch(step)[1]

    cases = [
        (same_batch, 0.0, 1),
        (same_batch, 0.5, 1),
        (batch, 0.5, 0),
        (other_targets, 0.0, 0),
        (other_targets, 0.5, 0),
    ]
    for exchange in EXCHANGES:
        for data, dropout, warnings in cases:
            for has_run in (False, True):
                model = nn.Sequential(network(), nn.Dropout(dropout))  # each rank has another seed
                with script(warnings):
                    if has_run:
                        run = structlearn.prepare(model, exchange)
                        optimizer = run.optimizer()
                        run.state_dict()
                        train(run.model, optimizer, range(2), data)
                        run.finish()
                    else:
                        by_parts = nn.Sequential(*model)  # the model's own forward is never called
                        train(by_parts, structlearn.optimizer(model, exchange), range(2), data)


def body_data_parallel_is_warned_of_identical_batches_and_refused_with_an_exchange():
    distributed.init_process_group("gloo", f"file://{sys.argv[1]}/store", rank=RANK, world_size=WORLD.size)
    for data, is_wrapped, warnings in ((same_batch, True, 1), (batch, True, 0), (same_batch, False, 0)):
        with script(warnings):
            model = network(0)
            optimizer = structlearn.optimizer(model)
            train(DistributedDataParallel(model) if is_wrapped else model, optimizer, range(2), data)
    message = "leaves nothing for local_sgd to do; train the model without that wrapper"
    with script(), pytest.raises(ValueError, match=message):
        structlearn.optimizer(DistributedDataParallel(network()), m.local_sgd())
    with script():
        model = network()
        optimizer = structlearn.optimizer(model, m.local_sgd())
        with pytest.raises(ValueError, match=message):
            train(DistributedDataParallel(model), optimizer, range(1))
    distributed.destroy_process_group()


if __name__ == "__main__":
    for name in sys.argv[2:] or [name for name in globals() if name.startswith("body_")]:
        try:
            globals()[name]()
        except BaseException:  # noqa: BLE001 - one rank must end all
            print(traceback.format_exc(), end="", file=sys.stderr, flush=True)
            WORLD.abort(1)
        WORLD.barrier("end")
        print(f"passed {name}\n", end="", flush=True)
