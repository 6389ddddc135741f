"""A whole training step with `methods.auto()` beside a plain loop with fused AdamW.

    python -m benchmarks.training.auto_step [--rounds 9] [--only MLP] [--line]

One core, one thread. `auto` first takes 192 steps. From then on it renews its bases and copies the weights every 64
steps, so the sides take turns after that many. BERT counts as pretrained and has no bases; its turns are single steps,
whose median leaves out the copies. With ``--only`` no file is written.

``--line`` compares `structlearn.optimizer` with `prepare` instead, in process time. Both loops compute their own loss.
``--sparse`` compares a table with sparse gradients under `auto` and under SparseAdam, in process time.
"""

import copy
import time
from collections.abc import Callable
from functools import partial
from itertools import cycle, islice
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from transformers import BertConfig, BertForSequenceClassification, GPT2Config, GPT2LMHeadModel

import structlearn
from benchmarks.measure import (
    format_median,
    format_ratio,
    format_table,
    interleave,
    make_parser,
    pin_to_one_core,
    publish_section,
)
from structlearn import methods, models
from structlearn.schedule_free.auto_rate import SNAPSHOT_EVERY

Batch = tuple[Tensor, Tensor] | dict[str, Tensor]
BERT_SIZES = {"hidden_size": 384, "num_hidden_layers": 6, "num_attention_heads": 12, "intermediate_size": 1536}
TABLE_ROWS, TABLE_BATCH = 500_000, 4096


class Case(NamedTuple):
    """A model, a source of random batches, and the steps of one turn."""

    title: str
    model: Callable[[], nn.Module]
    batch: Callable[[], Batch]
    steps: int = SNAPSHOT_EVERY
    pretrained: bool = False


def cnn() -> nn.Module:
    layers: list[nn.Module] = []
    for before, after, stride in ((3, 16, 1), (16, 32, 2), (32, 64, 2), (64, 64, 2)):
        layers += [nn.Conv2d(before, after, 3, stride, padding=1, bias=False), nn.BatchNorm2d(after), nn.ReLU()]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10))


def gpt() -> nn.Module:
    sizes = {"vocab_size": 65, "n_positions": 64, "n_embd": 64, "n_layer": 2, "n_head": 4}
    dropout = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
    return GPT2LMHeadModel(GPT2Config(**sizes, **dropout, bos_token_id=0, eos_token_id=0, use_cache=False))


def bert() -> nn.Module:
    return BertForSequenceClassification(BertConfig(**BERT_SIZES))


def images(size: int, *shape: int) -> Batch:
    return torch.randn(size, *shape), torch.randint(10, (size,))


def characters() -> Batch:
    return dict.fromkeys(("input_ids", "labels"), torch.randint(65, (8, 64)))


def sentences() -> Batch:
    return {"input_ids": torch.randint(1, 30_000, (16, 64)), "labels": torch.randint(2, (16,))}


CASES = {
    "MLP": Case(
        "MLP 784-256-256, batch 128", partial(models.build, "mlp", (784,), 10, widths=(256, 256)),
        partial(images, 128, 784),
    ),
    "CNN": Case("CNN of four layers with BatchNorm, batch 32", cnn, partial(images, 32, 3, 32, 32)),
    "GPT": Case("GPT of two layers of width 64, batch 8 x 64 tokens", gpt, characters),
    "BERT": Case("BERT of MiniLM's size, batch 16 x 64 tokens", bert, sentences, steps=1, pretrained=True),
}  # fmt: skip


class Loop:
    """A training loop over repeating batches."""

    def __init__(
        self, model: nn.Module, loss: Callable[..., Tensor], optimizer: torch.optim.Optimizer, batches: list[Batch]
    ) -> None:
        self.model, self.loss, self.optimizer, self.batches = model, loss, optimizer, cycle(batches)

    def train(self, steps: int, clock: Callable[[], float] = time.perf_counter) -> float:
        """Take some steps, and return the seconds of one. The last gradients remain."""
        start = clock()
        for batch in islice(self.batches, steps):
            self.optimizer.zero_grad()
            loss = (
                self.loss(self.model(**batch)) if isinstance(batch, dict) else self.loss(self.model(batch[0]), batch[1])
            )
            loss.backward()
            self.optimizer.step()
        return (clock() - start) / steps


def plain_loss(outputs: Any, targets: Tensor | None = None) -> Tensor:
    return outputs.loss if targets is None else cross_entropy(outputs, targets)


def row(case: Case, rounds: int) -> str:
    torch.manual_seed(0)
    model, batches = case.model().train(), [case.batch() for _ in range(SNAPSHOT_EVERY)]
    run = structlearn.prepare(copy.deepcopy(model), methods.auto(pretrained=case.pretrained), inplace=True)
    ours = Loop(run.model, run.loss, run.optimizer(), batches)
    plain = Loop(model, plain_loss, torch.optim.AdamW(model.parameters(), fused=True), batches)
    plain.train(2)
    ours.train(3 * case.steps)
    found = interleave({"plain": partial(plain.train, case.steps), "auto": partial(ours.train, case.steps)}, rounds)
    assert not run.rate_control.recoveries
    return format_row(case, found)


def line_row(case: Case, rounds: int) -> str:
    torch.manual_seed(0)
    model, batches = case.model().train(), [case.batch() for _ in range(SNAPSHOT_EVERY)]
    run = structlearn.prepare(model, methods.auto())
    loops = {
        "prepare": Loop(run.model, plain_loss, run.optimizer(), batches),
        "line": Loop(model, plain_loss, structlearn.optimizer(model), batches),
    }
    for loop in loops.values():
        loop.train(case.steps)
    # Both take the same steps, so short turns compare like with like.
    turns = {name: partial(loop.train, min(case.steps, 8), time.process_time) for name, loop in loops.items()}
    return format_row(case, interleave(turns, rounds))


def sparse_row(rounds: int) -> str:
    table = partial(nn.Embedding, TABLE_ROWS, 64, sparse=True)
    case = Case(
        f"{TABLE_ROWS:,} rows of 64, batch {TABLE_BATCH:,}",
        table,
        lambda: (torch.randint(TABLE_ROWS, (TABLE_BATCH,)), torch.randint(64, (TABLE_BATCH,))),
    )
    plain, ours, batches = table(), table(), [case.batch() for _ in range(SNAPSHOT_EVERY)]
    loops = {
        "plain": Loop(plain, plain_loss, torch.optim.SparseAdam(plain.parameters()), batches),
        "auto": Loop(ours, plain_loss, structlearn.optimizer(ours), batches),
    }
    for loop in loops.values():
        loop.train(3 * case.steps)
    turns = {name: partial(loop.train, case.steps, time.process_time) for name, loop in loops.items()}
    return format_row(case, interleave(turns, rounds))


def format_row(case: Case, found: dict[str, list[float]]) -> str:
    baseline, ours = found.values()
    milliseconds = [format_median([1e3 * each for each in seconds]) for seconds in found.values()]
    ratio = format_ratio(ours, baseline)
    return f"| {case.title} | {' | '.join(milliseconds)} | {ratio} |"


def main() -> None:
    parser = make_parser(__doc__, 9)
    parser.add_argument("--only", nargs="+", choices=CASES)
    parser.add_argument("--line", action="store_true")
    parser.add_argument("--sparse", action="store_true")
    given = parser.parse_args()
    pin_to_one_core()
    torch.set_flush_denormal(True)
    if given.sparse:
        lines = ["| table | SparseAdam, ms | auto, ms | ratio |", "|---|---|---|---|", sparse_row(given.rounds)]
        publish_section("auto_step", "A step with sparse gradients: median [quartiles]", lines)
        return
    measure, baseline, ours = row, "fused AdamW", "auto"
    if given.line:
        measure, baseline, ours = line_row, "prepare", "structlearn.optimizer"
    lines = [
        f"| model | {baseline}, ms | {ours}, ms | ratio |",
        "|---|---|---|---|",
        *(measure(CASES[case], given.rounds) for case in given.only or CASES),
    ]
    title = f"A training step with {ours} beside one with {baseline}: median [quartiles]"
    if given.only:
        print(format_table(title, lines))
    else:
        publish_section("auto_step", title, lines)


if __name__ == "__main__":
    main()
