"""`prepare` with `local_sgd` and `gossip` on three ranks. The arguments are a folder and the names of the bodies."""

import copy
import io
import logging
import sys
import time
import traceback
from pathlib import Path

import pytest
import torch
from rank_placement import place_tensors
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.methods.build_optimizer import build_optimizer
from structlearn.hpc.methods.torch_state import state_checksum
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.stop_signals import StopRequest
from tests.support.recent_inputs import last_batch_only

DEADLINE_S = 120.0
WORLD = connect_ranks(DEADLINE_S)
RANK = WORLD.rank
DEVICE = place_tensors(WORLD.local_rank)
LOCAL_SGD = [m.local_sgd(tau=3), m.local_sgd(tau=2, compress="sign")]
DILOCO = m.local_sgd(tau=3, outer_lr=0.7, outer_momentum=0.9)
GOSSIP = [
    m.gossip(rho=0.5, consensus_every=5),
    m.gossip(rho=1.0, momentum="mix", slices=2, progress="inline"),
    m.gossip(rho=1.0, compress="sign"),
    m.async_mean(),
]
ALL = LOCAL_SGD + (GOSSIP if WORLD.has_channels else [])
PLAIN = [each for each in (LOCAL_SGD[0], GOSSIP[0]) if each in ALL]


def network(seed=RANK):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 24), nn.BatchNorm1d(24), nn.ReLU(), nn.Linear(24, 3))


def batch(step, rank=RANK, size=16):
    x = torch.randn(size, 6, generator=torch.Generator().manual_seed(1000 * rank + step))
    return x, x[:, :3].argmax(1)


def prepared(*methods, **options):
    run = structlearn.prepare(network(), *methods, example=batch(0)[0], seed=1, deadline_s=DEADLINE_S, **options)
    has_own = any(each.key == "optimizer" for each in methods)
    return run, run.optimizer() if has_own else run.optimizer(torch.optim.SGD, lr=0.05, momentum=0.9)


def train(run, optimizer, steps):
    run.model.train()
    for step in steps:
        x, y = batch(step)
        run.loss(run.model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()


def is_same_on_all_ranks(model):
    return len(set(WORLD.all_gather(state_checksum(model.state_dict().values()), "compare"))) == 1


@torch.no_grad()
def accuracy(model):
    x, y = batch(0, rank=9, size=500)
    return float((model.eval()(x).argmax(1) == y).float().mean())


def size(model):
    return sum(each.numel() for each in model.parameters())


def saved_and_loaded(state):
    torch.save(state, file := io.BytesIO())
    file.seek(0)
    return torch.load(file, weights_only=True)


class Messages(logging.Handler):
    def __enter__(self):
        self.seen = []
        logging.getLogger("structlearn").addHandler(self)
        return self.seen

    def __exit__(self, *_):
        logging.getLogger("structlearn").removeHandler(self)

    def emit(self, record):
        self.seen.append(record.getMessage())


def body_all_start_from_the_weights_of_rank_0():
    run, _ = prepared(LOCAL_SGD[0])
    assert (run.rank, run.world_size, run.local_rank) == (RANK, 3, RANK)
    torch.testing.assert_close(run.model.state_dict(), network(0).state_dict(), rtol=0, atol=0)
    run.finish()


def body_ranks_agree_on_automatic_strengths():
    for exchange in PLAIN:
        run, optimizer = prepared(exchange, m.shade(strength="auto"), m.dropout(rate="auto"), samples=500)
        train(run, optimizer, range(6))
        run.end_epoch(0.0, valid_loss=2.0 + RANK)
        everyone = WORLD.all_gather(run.strengths, "compare")
        assert everyone == [run.strengths] * WORLD.size
        assert min(run.strengths.values()) > 0
        train(run, optimizer, range(6, 12))
        run.end_epoch(RANK - 1.0, valid_loss=2.0)  # only the first rank's score falls
        assert run.strengths["shade_strength"] == 0
        run.finish()


def body_local_sgd_gives_the_weights_of_a_run():
    for number, method in enumerate([*LOCAL_SGD, DILOCO]):
        config = validate_config(
            {
                "run_dir": str(Path(sys.argv[1]) / f"run{number}"),
                "epochs": 2,
                "data": {"name": "digits", "batch_size": 64},
                "model": {"name": "mlp", "widths": [16], "batch_norm": True},
                "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9},
                "exchange": method,
            }
        )
        if RANK == 0:
            freeze_config(config)
        WORLD.barrier("freeze")
        parts = build_components(config, WORLD, StopRequest(), lambda _: None)
        run = structlearn.prepare(parts.model, method)
        optimizer = run.begin(build_optimizer(config.optimizer, run.model))
        for epoch in range(2):
            for x, y in parts.loader.epoch_batches(epoch):
                run.loss(run.model(x), y).backward()
                optimizer.step()
                optimizer.zero_grad()
        run.finish()
        assert Engine(parts).run(SilentDisplay()) == "done"
        with parts.training.evaluation_weights():
            torch.testing.assert_close(run.export_model().state_dict(), parts.model.state_dict(), rtol=0, atol=0)


@last_batch_only()
def body_evaluations_and_a_resume_change_no_bit():
    for exchange in [*LOCAL_SGD, DILOCO]:
        methods = (exchange, m.auto(), m.budget(flops=0.5, until_step=12))
        whole, optimizer = prepared(*methods, steps=20)
        train(whole, optimizer, range(20))
        whole.finish()
        first, optimizer = prepared(*methods, steps=20)
        train(first, optimizer, range(5))
        with first.consensus():
            assert len(set(WORLD.all_gather(accuracy(first.model), "compare"))) == 1
            assert first.end_epoch(0.5).phase == "pruning"
        train(first, optimizer, range(5, 7))
        state = saved_and_loaded(first.state_dict())
        first.finish()
        second, optimizer = prepared(*methods, steps=20)
        second.load_state_dict(state)
        train(second, optimizer, range(7, 20))
        second.finish()
        assert size(second.export_model()) < 0.6 * size(network())
        torch.testing.assert_close(
            second.export_model().state_dict(), whole.export_model().state_dict(), rtol=0, atol=0
        )


def body_the_consensus_is_the_mean_and_leaves_each_rank_its_weights():
    run, optimizer = prepared(m.local_sgd(tau=100))
    train(run, optimizer, range(3))
    own = copy.deepcopy(run.model.state_dict())
    mean = own["0.weight"].to("cpu", copy=True)
    WORLD.all_reduce_(mean.view(-1), "sum")
    with run.consensus():
        torch.testing.assert_close(run.export_model()[0].weight, mean / 3)
    torch.testing.assert_close(run.model.state_dict(), own, rtol=0, atol=0)
    run.finish()


def body_ranks_that_have_finished_do_not_slow_down_the_others():
    """Every gradient is -1, so the weight counts the steps. Rank 0 takes none, rank 1 takes 12, and rank 2 takes 24."""
    for method in ALL:
        net = nn.Linear(1, 1)
        nn.init.zeros_(net.weight)
        run = structlearn.prepare(net, method, deadline_s=DEADLINE_S)
        optimizer = run.optimizer(torch.optim.SGD, lr=1.0, momentum=1e-9)
        for stage in range(RANK):
            with run.consensus():  # by now one more rank has left
                start = run.model.weight.item()
            if method is LOCAL_SGD[0]:
                assert start == 12 * stage
            for _ in range(12):
                (-run.model.weight.sum() - run.model.bias.sum()).backward()
                optimizer.step()
                optimizer.zero_grad()
        run.finish()
        assert is_same_on_all_ranks(run.export_model())
        assert RANK < 2 or run.model.weight.item() == pytest.approx(start + 12), method


def body_uneven_ranks_reach_their_sizes_and_evaluate_together():
    for method in ALL:
        steps = [8, 24, 27][RANK]
        run, optimizer = prepared(method, m.auto(), m.budget(sizes=(0.7, 0.4)), steps=3 * steps)
        for epoch in range(3 if RANK else 1):
            train(run, optimizer, range(epoch * steps, (epoch + 1) * steps))
            with run.consensus():
                score = accuracy(run.model)
            if not epoch:
                assert len(set(WORLD.all_gather(score, "compare"))) == 1
            run.end_epoch(score)
        run.finish()
        large, small = run.export_model(0.7), run.export_model()
        assert size(small) < 0.45 * size(network()) < size(large) < 0.75 * size(network())
        assert is_same_on_all_ranks(large)
        assert is_same_on_all_ranks(small)
        assert accuracy(small) == accuracy(run.model) > 0.6
        assert run.exchange_statistics["bytes_sent"] > 0


def body_uneven_ranks_cut_at_the_ends_of_epochs():
    for method in ALL:
        run, optimizer = prepared(method, m.norm(strength=0.05, threshold=0.45, until_epoch=2))
        for _ in range(3 if RANK else 1):
            train(run, optimizer, range(6 + RANK))
            run.end_epoch(0.5)
        run.finish()
        assert is_same_on_all_ranks(run.export_model()), method
        assert size(run.export_model()) < size(network()), method


def body_gossip_keeps_the_masks_of_each_level():
    for method in [*GOSSIP[:2], m.gossip(rho=1.0, compress="int8")]:
        for sparsity in (m.magnitude(share=0.75), m.ticket(share=0.75, rounds=2, rewind=3, scope="global")):
            run, optimizer = prepared(method, sparsity)
            train(run, optimizer, range(8 + RANK))
            while RANK and run.next_level():  # rank 0 leaves after the first level
                train(run, optimizer, range(8 + RANK))
            run.finish()
            model = run.export_model()
            assert is_same_on_all_ranks(model), (method, sparsity)
            kept = int(model[0].weight.count_nonzero() + model[-1].weight.count_nonzero())
            assert 0 < kept <= 0.25 * (6 * 24 + 24 * 3), (method, sparsity)


def body_other_methods_end_with_one_model():
    others = [m.ema(), m.alrao(), m.norm(target={"flops": 0.5}), m.budget(flops=0.5, distill=True)]
    for method in PLAIN:
        for other in others:
            run, optimizer = prepared(method, other, steps=30, samples=100)
            train(run, optimizer, range(15))
            if other.name == "alrao":
                run.drop_heads()
            train(run, optimizer, range(15, 30 + RANK))
            run.finish()
            assert is_same_on_all_ranks(exported := run.export_model()), (method, other)
            assert (size(exported) < 0.6 * size(network())) == (other.key == "pruning"), (method, other)


def body_a_step_that_one_scaler_skips_blocks_nobody():
    for method in PLAIN:
        run, optimizer = prepared(method)
        scaler = torch.amp.GradScaler(DEVICE.type)
        for step in range(12):
            x, y = batch(step)
            loss = run.loss(run.model(x), y)
            scaler.scale(loss * (torch.inf if RANK == 1 and step in {0, 2} else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            if step == 2:
                run.state_dict()
        run.finish()
        assert scaler.get_scale() == 2 ** (14 if RANK == 1 else 16)
        assert is_same_on_all_ranks(run.model)
        assert all(each.isfinite().all() for each in run.model.parameters())


def body_all_recover_if_one_rank_diverges():
    for method in ALL:
        for last in (40, 11) if method in PLAIN else (40,):  # noticed in a step, and only at the end
            run, optimizer = prepared(method, m.auto())
            with Messages() as seen:
                train(run, optimizer, range(10))
                if RANK == 2:
                    run.model[0].weight.data.fill_(torch.nan)
                train(run, optimizer, range(10, last))
                run.finish()
            assert RANK != 2 or any("continues from the weights of step" in each for each in seen), (method, last)
            assert all(each.isfinite().all() for each in run.model.state_dict().values()), (method, last)
            assert is_same_on_all_ranks(run.export_model())


def body_a_state_holds_the_consensus_and_serves_other_ranks():
    for method in ALL:
        run, optimizer = prepared(method)
        train(run, optimizer, range(7 + RANK))
        state = saved_and_loaded(run.state_dict())
        run.finish()
        resumed, _ = prepared(method)
        resumed.load_state_dict(state)
        resumed.finish()
        torch.testing.assert_close(list(resumed.model.parameters()), list(run.model.parameters()))
        if RANK == 0:
            torch.save(state, Path(sys.argv[1]) / "state.pt")
        shared, optimizer = prepared(method)
        with Messages() as seen:
            shared.load_state_dict(torch.load(Path(sys.argv[1]) / "state.pt", map_location="cpu", weights_only=True))
        assert bool(seen) == (RANK == 0)
        assert is_same_on_all_ranks(shared.model)
        train(shared, optimizer, range(4))
        shared.finish()


def body_finished_ranks_wait_longer_than_the_deadline_for_one_that_trains():
    run = structlearn.prepare(network(), PLAIN[-1], deadline_s=10)
    optimizer, until = run.optimizer(), time.monotonic() + 11
    while RANK == 1 and time.monotonic() < until:
        train(run, optimizer, [0])
        time.sleep(0.02)
    run.finish()
    assert is_same_on_all_ranks(run.model)


def body_differences_between_ranks_are_errors_on_all():
    with pytest.raises(ValueError, match=r"rank 2 has weight of shape \(3, 2\) in torch.float32, where rank 0 has"):
        structlearn.prepare(nn.Linear(2, 2 + (RANK == 2)), m.local_sgd(tau=2)).optimizer()
    with pytest.raises(ValueError, match=r"rank 1 has local_sgd\(.*tau=3.*where rank 0 has local_sgd\(.*tau=2"):
        structlearn.prepare(nn.Linear(2, 2), m.local_sgd(tau=2 + RANK)).optimizer()
    if WORLD.has_channels:
        with pytest.raises(ValueError, match="this SGD has none"):
            structlearn.prepare(nn.Linear(2, 2), GOSSIP[1]).optimizer(torch.optim.SGD, lr=0.1)
    else:
        with pytest.raises(ValueError, match="gossip needs MPI"):
            structlearn.prepare(nn.Linear(2, 2), GOSSIP[0])


def body_loaded_weights_survive_every_exchange():
    loaded = network(seed=7)
    for method in [*ALL, DILOCO]:
        for steps_before in (0, 5):
            run, optimizer = prepared(method)
            train(run, optimizer, range(steps_before))
            with run.consensus():
                pass
            optimizer.param_groups[0]["lr"] = 0.0
            run.model.load_state_dict(loaded.state_dict())
            train(run, optimizer, range(7))
            run.finish()
            torch.testing.assert_close(run.model[0].weight, loaded[0].weight, msg=f"{method}, {steps_before}")


def body_a_layer_that_ranks_unfreeze_at_different_steps_is_exchanged():
    for method in [*ALL, DILOCO]:
        model = network()
        model[0].requires_grad_(False)
        run = structlearn.prepare(model, m.auto(), method, seed=1, deadline_s=DEADLINE_S)
        optimizer, before = run.optimizer(), network(0)[0].weight
        train(run, optimizer, range(5 + 3 * RANK))
        run.model.requires_grad_()
        train(run, optimizer, range(20, 80))
        run.finish()
        assert is_same_on_all_ranks(run.model)
        assert (run.model[0].weight - before).abs().max() > 0.01, method
        assert accuracy(run.model) > 0.7, method


def body_the_state_dicts_of_model_and_optimizer_resume_between_cuts():
    budget = m.budget(flops=0.4, until_step=24, multiple_of=1)
    for method in ALL:
        first, optimizer = prepared(m.auto(), budget, method, steps=60)
        train(first, optimizer, range(16))
        with first.consensus():
            width = first.model[0].out_features
        first.model.eval()
        weights, state = copy.deepcopy([first.model.state_dict(), optimizer.state_dict()])
        rate = first.learning_rate
        first.finish()
        run, optimizer = prepared(m.auto(), budget, method, steps=60)
        run.model.load_state_dict(weights)
        optimizer.load_state_dict(state)
        assert run.model[0].out_features == width < 24
        assert run.learning_rate == rate
        train(run, optimizer, range(16, 60))
        run.finish()
        assert is_same_on_all_ranks(run.model)
        assert run.model[0].out_features == 9, method
        assert accuracy(run.model) > 0.6, method


def body_skewed_labels_are_learned_also_with_uneven_steps():
    """Each rank has one class. Rank 0 waits for the evaluation while the others take more steps."""
    for method in [m.local_sgd(), m.local_sgd(tau=2, compress="sign"), *(GOSSIP[2:] if WORLD.has_channels else [])]:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(6, 24), nn.ReLU(), nn.Linear(24, 3))
        run = structlearn.prepare(model, method, example=batch(0)[0], seed=1, deadline_s=DEADLINE_S)
        optimizer = run.optimizer()
        for step in range(120 + 3 * RANK):
            x, y = batch(step, size=64)
            run.loss(run.model(x[y == RANK]), y[y == RANK]).backward()
            optimizer.step()
            optimizer.zero_grad()
            if step % 10 == 9 and step < 120:
                with run.consensus():  # so that no asynchronous rank ends long before the others
                    pass
        with run.consensus():
            assert accuracy(run.model) > 0.9, method
        assert "values" in run.state_dict()["exchange"]["group"]["strategy"]["correction"], method
        run.finish()


if __name__ == "__main__":
    for name in sys.argv[2:] or [each for each in globals() if each.startswith("body_")]:
        try:
            globals()[name]()
        except BaseException:  # noqa: BLE001 - one rank must end all
            print(traceback.format_exc(), end="", file=sys.stderr, flush=True)
            WORLD.abort(1)
        WORLD.barrier("end")
        print(f"passed {name}\n", end="", flush=True)
