"""One training of the small GPT, on the exchange objects of a run."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

import torch
from plan import EXCHANGES, SLOW_GOSSIP, Run
from torch import Tensor, nn

from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange import PauseSchedule, build_exchange
from structlearn.models.gpt import gpt

if TYPE_CHECKING:
    from pathlib import Path

    from structlearn.hpc.comm.communicator import Communicator

CONTEXT, BATCH = 32, 8
WARMUP: Final = 0.2
SLOW_PASSES: Final = 5
"""The forward and backward passes in a step of the slow rank, which make it about four times as long."""


class Text:
    """The characters of a text: 90 % for training, and 5 % each for validation and test."""

    def __init__(self, path: Path) -> None:
        symbols, tokens = torch.tensor(list(path.read_bytes())).unique(return_inverse=True)
        self.vocabulary = len(symbols)
        train, valid, test = tokens.tensor_split([len(tokens) * 18 // 20, len(tokens) * 19 // 20])
        self.train = train.unfold(0, CONTEXT + 1, 1)
        self.held_out = {"valid": valid.unfold(0, CONTEXT + 1, CONTEXT), "test": test.unfold(0, CONTEXT + 1, CONTEXT)}


def loss_of(model: nn.Module, windows: Tensor) -> Tensor:
    return nn.functional.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten())


def rate_factor(progress: float) -> float:
    return min(1.0, progress / WARMUP) * (1 + math.cos(math.pi * min(1.0, progress))) / 2


def train(run: Run, text: Text, comm: Communicator) -> dict[str, float]:
    """Return the losses of the consensus model and the bytes sent; on rank 0 only. Collective."""
    torch.manual_seed(run.seed)
    model = gpt((CONTEXT,), text.vocabulary, layers=2)
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.99), fused=True)
    section = {"name": "sync"} if (named := EXCHANGES[run.side]) is None else named | {"consensus_every": None}
    config = validate_config({"seed": run.seed, "exchange": section})
    exchange = build_exchange(config, comm, model, optimizer, PauseSchedule(run.steps, None, comm.size))
    workers = range(run.ranks) if comm.size == 1 else [comm.rank]
    generators = [torch.Generator().manual_seed(1000 * run.seed + each) for each in workers]
    step, pause = 0, None
    exchange.resume(0, step)
    while pause is None:
        optimizer.param_groups[0]["lr"] = run.lr * rate_factor((exchange.global_step(step) + 0.5) / run.steps)
        chosen = torch.cat([torch.randint(len(text.train), (BATCH,), generator=each) for each in generators])
        for _ in range(SLOW_PASSES if run.side == SLOW_GOSSIP and comm.rank == 0 else 1):
            optimizer.zero_grad()
            loss_of(model, text.train[chosen]).backward()
        optimizer.step()
        step += 1
        exchange.after_step(step)
        pause = exchange.check_pause(step, requested=False)
    exchange.quiesce()
    steps, sent = zip(*comm.all_gather([step, exchange.counters.bytes_sent], "count the bytes"), strict=True)
    of_sync = sum(steps) * sum(each.nbytes for each in model.parameters())
    result = {"bytes_fraction": 1.0 if run.side == "sync" else sum(sent) / of_sync, "slowest_steps": min(steps)}
    with exchange.consensus(), torch.no_grad():
        for part, windows in text.held_out.items() if comm.rank == 0 else ():
            losses = torch.stack([loss_of(model, each) * len(each) for each in windows.split(64)])
            result[f"{part}_loss"] = round(float(losses.sum().nan_to_num(math.inf)) / len(windows), 4)
    exchange.close()
    return result
