"""Loads and autocast in a user's loop, under every exchange. The arguments are a function's name, and its own."""

import copy
import sys
import traceback
from contextlib import contextmanager
from itertools import product

import pytest
import torch
from one_line_bodies import script, train
from own_loop_bodies import DEVICE, RANK, WORLD, Messages, accuracy, batch, is_same_on_all_ranks, network
from ring_gossip import RingGossip
from top_k import TopK
from torch import nn

import structlearn
from structlearn import methods as m


def exchanges():
    plain = [
        m.local_sgd(tau=4, compress="none"),
        m.gossip(rho=0.5, compress="none"),
        m.local_sgd(tau=3, outer_lr=0.7, compress="none"),
    ]
    return [m.local_sgd(), m.gossip(), m.async_mean(), *plain, RingGossip(), TopK(0.2)]


def masked_network(seed):
    model = network(seed)
    model.register_buffer("mask", torch.arange(4) == seed % 4)
    model[1].running_mean.fill_(seed)
    return model


@contextmanager
def training(entry, exchange, *, lr):
    """Yield a model and its optimizer, from `prepare` or from one line. The ranks' final model is left in the model."""
    model = masked_network(RANK)
    if entry == "prepare":
        run = structlearn.prepare(model, exchange)
        yield run.model, run.optimizer(torch.optim.SGD, lr=lr, momentum=0.9)
        run.finish()
    else:
        with script():
            optimizer = structlearn.optimizer(model, exchange, torch.optim.SGD(model.parameters(), lr, momentum=0.9))
            yield model, optimizer
            optimizer.close()


def body_what_rank_0_loads_reaches_all_ranks():
    loaded = masked_network(7)
    for entry, steps_before in product(("prepare", "line"), (0, 5)):
        for exchange in exchanges():
            if steps_before and isinstance(exchange, TopK):  # it is refused
                continue
            with training(entry, exchange, lr=0.0) as (model, optimizer):
                train(model.eval(), optimizer, range(steps_before))
                if not steps_before:  # all ranks load a backbone first
                    model[0].load_state_dict(network(5)[0].state_dict())
                if RANK == 0:
                    model.load_state_dict(loaded.state_dict())
                train(model.eval(), optimizer, range(6))
            case = f"{entry}, {steps_before}, {exchange}"
            torch.testing.assert_close(model.state_dict(), loaded.state_dict(), msg=case)


def learned_by_rank_1(exchange, load, *methods):
    """Return how far a bias moves that only rank 1 pushes, if rank 0 calls `load` between two exchanges."""
    torch.manual_seed(0)
    run = structlearn.prepare(nn.Sequential(nn.Linear(4, 2), nn.Linear(4, 2)), exchange, *methods)
    optimizer = run.optimizer() if methods else run.optimizer(torch.optim.SGD, lr=0.1)
    first = run.model[0].bias.detach().clone()
    for step in range(8):
        optimizer.zero_grad()
        (-(RANK + 0.01) * run.model[0](torch.randn(3, 4) * (RANK + 1)).mean(0).sum()).backward()
        optimizer.step()
        if step % 4 == 2 and RANK == 0:
            load(run.model)
    run.finish()
    assert is_same_on_all_ranks(run.model)
    return float((run.model[0].bias.detach() - first).mean())


def body_loads_keep_what_other_ranks_have_learned_in_the_rest():
    def evaluate_other_weights(model):
        own = copy.deepcopy(model.state_dict())
        model.load_state_dict({name: value + 1 for name, value in own.items()})
        model.load_state_dict(own)

    def update_target(model):
        model[1].load_state_dict(model[0].state_dict())

    plain = m.local_sgd(tau=4, compress="none")
    for exchange, load, methods, tolerance in (
        (plain, evaluate_other_weights, [], 1e-5),
        (plain, update_target, [], 1e-5),
        (m.local_sgd(tau=4, compress="sign"), evaluate_other_weights, [], 1e-5),
        (TopK(1.0), evaluate_other_weights, [], 1e-5),
        (plain, evaluate_other_weights, [m.auto()], 0.25),  # a load restarts its average
    ):
        expected = learned_by_rank_1(exchange, lambda _: None, *methods)
        found = learned_by_rank_1(exchange, load, *methods)
        assert found == pytest.approx(expected, rel=tolerance), (exchange, load, methods, found, expected)


def body_a_best_model_that_rank_0_reloads_is_the_result():
    best = network(7)
    for exchange in exchanges()[:4]:
        with script():
            model = network()
            optimizer = structlearn.optimizer(model, exchange)
            train(model, optimizer, range(6))
            if RANK == 0:
                model.load_state_dict(best.state_dict())
            optimizer.close()
        torch.testing.assert_close(model[0].weight, best[0].weight, msg=str(exchange))


def body_ranks_that_are_behind_do_not_train_the_reloaded_model():
    best = masked_network(7)
    steps = range(6 + 12 * RANK)
    for entry, exchange in product(("prepare", "line"), exchanges()[:-1]):
        with training(entry, exchange, lr=0.05) as (model, optimizer):
            train(model, optimizer, steps)
            if RANK == 0:
                model.load_state_dict(best.state_dict())
        torch.testing.assert_close(model.state_dict(), best.state_dict(), msg=f"{entry}, {exchange}")
    for exchange, method in product(exchanges()[:3], (m.auto(), m.ema(), m.swa(start=0.1, steps=20))):
        run = structlearn.prepare(masked_network(RANK), method, exchange, batches=[batch(0), batch(1)])
        optimizer = run.optimizer() if method.key == "optimizer" else run.optimizer(torch.optim.SGD, lr=0.2)
        train(run.model, optimizer, steps)
        if RANK == 0:
            run.model.load_state_dict(best.state_dict())
        with run.consensus():
            torch.testing.assert_close(run.model[0].weight, best[0].weight, msg=f"{exchange}, {method}")
        train(run.model, optimizer, range(40))
        run.finish()
        assert is_same_on_all_ranks(run.model)
        assert accuracy(run.model) > 0.7, (exchange, accuracy(run.model))


def body_of_two_loads_before_a_call_the_later_one_counts():
    for exchange in (exchanges()[0], exchanges()[3]):
        with training("prepare", exchange, lr=0.05) as (model, optimizer):
            train(model, optimizer, range(6 + 12 * RANK))
            model.load_state_dict(masked_network(7 + RANK).state_dict())
        torch.testing.assert_close(model.state_dict(), masked_network(8).state_dict(), msg=str(exchange))


def body_a_reloaded_model_outlasts_the_changes_of_a_rank_that_is_behind():
    def reset_head(model):
        model[-1].load_state_dict(network(3)[-1].state_dict())

    def unfreeze(model):
        model[0].bias.requires_grad_()

    best = masked_network(7)
    for exchange, change in product(exchanges()[:4], (reset_head, unfreeze)):
        model = masked_network(RANK)
        model[0].bias.requires_grad_(False)
        run = structlearn.prepare(model, exchange)
        optimizer = run.optimizer(torch.optim.SGD, lr=0.05)
        train(run.model, optimizer, range(6))
        if RANK == 0:
            run.model.load_state_dict(best.state_dict())
        else:
            for _ in range(3):
                train(run.model, optimizer, range(6))
                change(run.model)
            train(run.model, optimizer, range(6))
        run.finish()
        torch.testing.assert_close(run.model.state_dict(), best.state_dict(), msg=f"{exchange}, {change.__name__}")


def body_a_model_that_is_reloaded_right_after_a_resume_is_the_result():
    def begin(exchange, method):
        run = structlearn.prepare(network(), method, exchange, batches=[batch(0), batch(1)])
        return run, run.optimizer() if method.key == "optimizer" else run.optimizer(torch.optim.SGD, lr=0.2)

    best = network(7)
    for exchange, method in product(exchanges()[:2], (m.auto(), m.ema(), m.swa(start=0.1, steps=20))):
        run, optimizer = begin(exchange, method)
        train(run.model, optimizer, range(20))
        saved = copy.deepcopy([run.model.state_dict(), optimizer.state_dict()])
        run.finish()
        run, optimizer = begin(exchange, method)
        run.model.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
        if RANK == 0:
            run.model.load_state_dict(best.state_dict())
        run.finish()
        torch.testing.assert_close(run.model[0].weight, best[0].weight, msg=f"{exchange}, {method}")
        if method.key == "optimizer":  # the others recompute the statistics on `batches`
            torch.testing.assert_close(run.model.state_dict(), best.state_dict(), msg=str(exchange))


def body_closing_right_after_a_resume_gives_the_final_model():
    def closed(methods, steps, *, resumed_from=None, reloads=None, freezes=False):
        with script():
            model = network()
            own = [torch.optim.SGD(model.parameters(), 0.1) if each == "sgd" else each for each in methods]
            optimizer = structlearn.optimizer(model, *own, steps=steps)
            if resumed_from is None:
                train(model, optimizer, range(10))
            else:
                model.load_state_dict(resumed_from[0])
                optimizer.load_state_dict(copy.deepcopy(resumed_from[1]))  # torch keeps the given tensors
            saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
            if reloads is not None and RANK == 0:
                model.load_state_dict(reloads.state_dict())
            model.requires_grad_(not freezes)
            optimizer.close()
        assert model[0].weight.requires_grad != freezes
        assert is_same_on_all_ranks(model), (methods, steps)
        return model, saved

    best, plain = network(7), m.local_sgd(tau=4, compress="none")
    for steps in (None, 10, 20):
        for methods in ([plain, "sgd"], [plain]):
            whole, saved = closed(methods, steps)
            resumed, _ = closed(methods, steps, resumed_from=saved)
            torch.testing.assert_close(list(resumed.parameters()), list(whole.parameters()))
    for methods in ([m.local_sgd()], [m.gossip()], [m.gossip(), "sgd"], [RingGossip()]):
        _, saved = closed(methods, None)
        closed(methods, None, resumed_from=saved, freezes=True)
        reloaded, _ = closed(methods, None, resumed_from=saved, reloads=best)
        torch.testing.assert_close(reloaded.state_dict(), best.state_dict())
    _, saved = closed([m.local_sgd(), m.budget(parameters=0.5)], 12)
    closed([m.local_sgd(), m.budget(parameters=0.5)], 12, resumed_from=saved)


def body_a_load_that_replaces_many_steps_warns():
    plain, gossip = exchanges()[3:5]
    # Gossip counts the ranks' mean number of steps.
    for exchange, steps, warnings in ((plain, 20, 0), (plain, 130, 1), (gossip, 20, 0), (gossip, 600, 1)):
        with Messages() as seen, training("prepare", exchange, lr=0.05) as (model, optimizer):
            train(model, optimizer, range(6))
            if RANK == 0:
                model.load_state_dict(masked_network(7).state_dict())
            else:
                train(model, optimizer, range(steps))
        assert sum("replaces" in text for text in seen) == (0 if RANK else warnings), (exchange, steps, seen)


def body_rates_and_averages_follow_what_rank_0_loads():
    trained = network(3)
    train(trained, torch.optim.Adam(trained.parameters(), 0.02), range(60), lambda step: batch(step, rank=0))
    for method in (m.auto(), m.ema()):
        for exchange in exchanges():
            run = structlearn.prepare(network(), method, exchange)
            optimizer = run.optimizer() if method.key == "optimizer" else run.optimizer(torch.optim.SGD, lr=0.0)
            if RANK == 0:
                run.model.load_state_dict(trained.state_dict())
            train(run.model, optimizer, range(3))
            rates = WORLD.all_gather(run.learning_rate, "compare")  # a rank that leaves lowers the other's rate
            run.finish()
            assert rates[0] == pytest.approx(rates[1], rel=0.05), (method, exchange, rates)
            torch.testing.assert_close(run.model[0].weight, trained[0].weight, rtol=0, atol=0.03, msg=str(exchange))


def body_ranks_that_resume_keep_their_own_states():
    for entry, order in product(("prepare", "line"), (1, -1)):
        for exchange, again in zip(exchanges()[:-1], exchanges(), strict=False):
            with training(entry, exchange, lr=0.05) as (model, optimizer):
                train(model, optimizer, range(3))
                saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
            seen = []
            with training(entry, again, lr=0.05) as (model, optimizer):
                for part, state in list(zip((model, optimizer), saved, strict=True))[::order]:
                    part.load_state_dict(copy.deepcopy(state))
                hook = optimizer.register_step_pre_hook(lambda *_: seen.append(model[0].weight.clone()))  # noqa: B023
                train(model, optimizer, [3])
                hook.remove()
                train(model, optimizer, range(4, 40))
            assert seen[0].equal(saved[0]["0.weight"]), (entry, order, exchange)
            assert is_same_on_all_ranks(model)
            assert accuracy(model) > 0.7, (entry, order, exchange, accuracy(model))


def stepped_optimizer(model, momentum):
    optimizer = torch.optim.SGD(model.parameters(), 0.001, momentum=momentum)
    train(model, optimizer, [0])
    return optimizer


def body_an_optimizer_that_only_rank_0_brings_loaded_is_refused():
    for momentum, message in (
        (0.9, "rank 0 has loaded a state_dict"),
        (0.0, r"rates \[0.001\] on rank 0, but \[0.1\]"),
    ):
        model = network()
        given = torch.optim.SGD(model.parameters(), 0.1, momentum=momentum)
        if RANK == 0:
            given.load_state_dict(stepped_optimizer(model, momentum).state_dict())
        with script(), pytest.raises(ValueError, match=message):
            structlearn.optimizer(model, m.local_sgd(), given)
    with training("line", m.local_sgd(), lr=0.1 + RANK) as (_, optimizer):  # rates that are meant to differ
        assert optimizer.param_groups[0]["lr"] == 0.1 + RANK


def refused_optimizer_state(entry, kind):
    with training(entry, m.local_sgd(), lr=0.1) as (model, optimizer):
        state = (stepped_optimizer(network(), 0.9) if kind == "plain" else optimizer).state_dict()
        if RANK == 0:
            optimizer.load_state_dict(state)
        train(model, optimizer, range(3))


def body_steps_inside_autocast():
    for entry in ("prepare", "line"):
        for exchange in exchanges():
            with training(entry, exchange, lr=0.05) as (model, optimizer):
                scaler = torch.amp.GradScaler(DEVICE.type, init_scale=16.0)
                for step in range(40):
                    x, y = batch(step)
                    with torch.autocast(DEVICE.type, torch.float16, cache_enabled=False):
                        optimizer.zero_grad()
                        scaler.scale(nn.functional.cross_entropy(model(x), y)).backward()
                        scaler.step(optimizer)
                        scaler.update()
                        assert torch.is_autocast_enabled(DEVICE.type)
            assert is_same_on_all_ranks(model)
            assert accuracy(model) > 0.7, (entry, exchange)


if __name__ == "__main__":
    try:
        globals()[sys.argv[1]](*sys.argv[2:])
    except BaseException:  # noqa: BLE001 - one rank must end all
        print(traceback.format_exc(), end="", file=sys.stderr, flush=True)
        WORLD.abort(1)
    WORLD.barrier("end")
    print("passed\n", end="", flush=True)
