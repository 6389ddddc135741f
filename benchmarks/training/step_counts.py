"""Count what a step asks of a GPU: kernel launches, and bytes moved in its memory. Nothing is timed.

    python -m benchmarks.training.step_counts                        # all rows, into results/step_counts.md
    python -m benchmarks.training.step_counts --only auto --lines    # one row, and its costliest lines of source

It needs no GPU. The CUDA paths run at full size on the simulated device of the tests, under bfloat16 autocast, but
large operators are not computed. benchmarks/operator_counter.py has the rules by which an operator counts. Exchanges
are counted on one of eight ranks, without the network.
"""

import argparse
import os
import sys
from functools import partial
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn

from benchmarks.measure import format_table, publish_table, simulate_cuda
from benchmarks.operator_counter import Counts, OperatorCounter
from benchmarks.training import counted_steps
from structlearn import models

GPT2_LAYERS = 12
RESNET_BATCH = 256
LLAMA_LAYERS, LLAMA_VOCABULARY = 16, 128256
SHARDED_WIDTHS = (256, 1024)


def gpt2() -> tuple[nn.Module, counted_steps.Batch]:
    model = models.gpt((1024,), 50304, embedding=768, layers=GPT2_LAYERS, heads=12, tied=True)
    tokens = torch.zeros(12, 1024, dtype=torch.int64)
    return model, (tokens, tokens)


def resnet50() -> tuple[nn.Module, counted_steps.Batch]:
    model = models.resnet50((3, 224, 224), 1000).to(memory_format=torch.channels_last)
    images = torch.empty(RESNET_BATCH, 3, 224, 224, memory_format=torch.channels_last)
    return model, (images, torch.zeros(RESNET_BATCH, dtype=torch.int64))


def llama_weights() -> tuple[nn.Module]:
    """Return weights in the shapes of Llama 3.2 1B. An exchange needs no forward pass."""
    attention = [(2048, 2048), (512, 2048), (512, 2048), (2048, 2048)]
    block = [*attention, (8192, 2048), (8192, 2048), (2048, 8192), (2048,), (2048,)]
    return (nn.ParameterList(torch.empty(shape) for shape in [(LLAMA_VOCABULARY, 2048), *block * LLAMA_LAYERS]),)


ROWS = {
    "adamw": ("GPT-2 124M: the optimizer's step, fused AdamW", gpt2, counted_steps.count_adamw),
    "auto": ("GPT-2 124M: the optimizer's step, `auto`", gpt2, counted_steps.count_auto),
    "sgd": ("ResNet-50, batch 256: a whole step, fused SGD", resnet50, counted_steps.count_sgd),
    "shade": ("ResNet-50, batch 256: a whole step, SHADE", resnet50, partial(counted_steps.count_sgd, shade=True)),
    "mixing": ("ResNet-50: mixing one gossip message", lambda: resnet50()[:1], counted_steps.count_mixing),
    "gossip": ("Llama 1B: a step's exchange, default gossip", llama_weights, counted_steps.count_gossip),
    "local_sgd": ("Llama 1B: a step's exchange, default local SGD", llama_weights, counted_steps.count_local_sgd),
    "async_mean": ("Llama 1B: a step's exchange, `async_mean`", llama_weights, counted_steps.count_async_mean),
}
"""For each row: its title, the function that builds its model and batch, and the one that counts."""


def flash_attention(query: Tensor, key: Tensor, value: Tensor, **options: Any) -> Tensor:
    """Call the kernel that a GPU would choose."""
    return torch.ops.aten._scaled_dot_product_flash_attention(query, key, value, **options)[0]  # noqa: SLF001


def count_row(name: str, counter: OperatorCounter, *, by_line: bool) -> str:
    title, build, count = ROWS[name]
    torch.manual_seed(0)
    with counter, torch.device("cuda"):
        model, *batch = build()
    with patch.object(nn.functional, "scaled_dot_product_attention", flash_attention):
        counts = count(counter, model, *batch)
    weights = sum(parameter.numel() for parameter in model.parameters())
    if by_line:
        print_costliest_lines(counts, weights)
    return f"| {name} | {title} | {counts.launches.total():,.0f} | {counts.bytes.total() / weights:,.0f} |"


def print_costliest_lines(counts: Counts, weights: int) -> None:
    for line in dict(counts.launches.most_common(20) + counts.bytes.most_common(20)):
        print(f"{counts.launches[line]:8.1f} launches {counts.bytes[line] / weights:8.1f} bytes a weight  {line}")


def sharded_share(width: int) -> str:
    share = counted_steps.sharded_auto_flops(counted_steps.RANKS, width) / counted_steps.sharded_auto_flops(1, width)
    return f"| sharded | `auto` on eight shards, layers of {width:,} x {width:,} | {100 * share:.1f} % |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=[*ROWS, "sharded"], help="print these rows, and write no file")
    parser.add_argument("--lines", action="store_true", help="also print the costliest lines of source")
    options = parser.parse_args()
    if not torch.cuda.is_available():
        simulate_cuda()
        os.environ.pop("CUDA_VISIBLE_DEVICES", None)
        os.execv(sys.executable, [sys.executable, "-m", "benchmarks.training.step_counts", *sys.argv[1:]])
    chosen = options.only or [*ROWS, "sharded"]
    counter = OperatorCounter(skip_large=True)
    lines = ["| row | counted | launches | bytes moved for each weight |", "|---|---|---|---|"]
    lines += [count_row(name, counter, by_line=options.lines) for name in ROWS if name in chosen]
    if "sharded" in chosen:
        lines += ["", "| row | counted | one rank's share of the matrix products |", "|---|---|---|"]
        lines += [sharded_share(width) for width in SHARDED_WIDTHS]
    title = "What a step asks of a GPU, in counts"
    if options.only:
        print(format_table(title, lines))
    else:
        publish_table("step_counts", title, lines)


if __name__ == "__main__":
    main()
