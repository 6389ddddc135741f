"""Fine-tuning DistilBERT: the engine beside a plain PyTorch loop and transformers' Trainer, on the same batches.

    python -m benchmarks.training.distilbert TEXT [--rounds 25]

TEXT is the Shakespeare text of examples/tasks, whose configuration and data are used. All sides start from the same
weights and random numbers, and take fused AdamW steps at a constant rate, without clipping. They take turns after every
two steps. The engine reads and pads its batches during the measurement; the others get them ready-made.
"""

import copy
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice
from operator import itemgetter
from pathlib import Path
from typing import Any

import torch
from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

from benchmarks.measure import format_median, format_ratio, make_parser, pin_to_one_core, publish_table
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import load_raw_values, resolve_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.stop_signals import StopRequest

EXAMPLES = Path(__file__).parents[2] / "examples" / "tasks"
STEPS, WARM_UP_ROUNDS, LR = 2, 2, 5e-5


class Side:
    """The random numbers, the losses and the seconds of one side."""

    def __init__(self) -> None:
        self.rng, self.losses, self.seconds = torch.get_rng_state(), list[float](), list[float]()

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Time some steps, which draw from this side's random numbers."""
        with torch.random.fork_rng():
            torch.set_rng_state(self.rng)
            start = time.perf_counter()
            yield
            self.seconds.append((time.perf_counter() - start) / STEPS)
            self.rng = torch.get_rng_state()


class TakeTurns(TrainerCallback):
    """Times the Trainer's steps, and lets the other sides take theirs in between."""

    def __init__(self, side: Side, others: list[Callable[[], None]]) -> None:
        self._side, self._others, self._start = side, others, time.perf_counter()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """End the Trainer's turn after every `STEPS` steps."""
        if state.global_step % STEPS == 0:
            self._side.seconds.append((time.perf_counter() - self._start) / STEPS)
            self._others.reverse()
            for take_turn in self._others:
                take_turn()
            self._start = time.perf_counter()


def build_engine(text: str, steps: int, folder: str) -> Engine:
    values = load_raw_values(EXAMPLES / "distilbert.yaml", ["--data.path", text])
    config = resolve_config(
        {key: values[key] for key in ("data", "model")}
        | {"run_dir": folder, "steps": steps, "evaluation": {"every_steps": STEPS}, "record": {"every_steps": 1}}
        | {"optimizer": {"name": "adamw", "lr": LR, "weight_decay": 0.01}}
    )
    freeze_config(config)
    return Engine(build_components(config, SingleProcess(), StopRequest(), print))


def measure(text: str, rounds: int, folder: str) -> dict[str, Side]:
    engine = build_engine(text, rounds * STEPS, folder)
    batches = list(islice(engine.components.loader.training_batches(0), rounds * STEPS))
    model, remaining = copy.deepcopy(engine.components.model), iter(batches)
    optimizer = torch.optim.AdamW(model.parameters(), LR, fused=True)
    ours, plain, theirs = Side(), Side(), Side()

    def with_engine() -> None:
        with ours.turn():
            engine._train_epoch()  # noqa: SLF001 - what is measured
        engine.reporter.record_losses()
        engine.state.progress.epoch += 1

    def by_hand() -> None:
        with plain.turn():
            for batch in islice(remaining, STEPS):
                loss = model(**batch).loss
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                plain.losses.append(loss.item())

    arguments = TrainingArguments(
        f"{folder}/trainer", per_device_train_batch_size=1, num_train_epochs=1, train_sampling_strategy="sequential",
        learning_rate=LR, weight_decay=0.01, lr_scheduler_type="constant", max_grad_norm=0, optim="adamw_torch_fused",
        save_strategy="no", logging_strategy="no", disable_tqdm=True, remove_unused_columns=False, use_cpu=True,
    )  # fmt: skip
    turns = TakeTurns(theirs, [with_engine, by_hand])
    trainer = Trainer(copy.deepcopy(model), arguments, itemgetter(0), batches, callbacks=[turns])
    trainer.remove_callback(PrinterCallback)
    trainer.train()
    ours.losses = engine.state.record["steps"].columns["loss"]
    return {"structlearn": ours, "plain loop": plain, "Trainer": theirs}


def main() -> None:
    parser = make_parser(__doc__, 25)
    parser.add_argument("text")
    given = parser.parse_args()
    sys.path.append(str(EXAMPLES))
    pin_to_one_core()
    with tempfile.TemporaryDirectory() as folder:
        sides = measure(given.text, WARM_UP_ROUNDS + given.rounds, folder)
    ours, plain = sides["structlearn"], sides["plain loop"]
    lines = ["| | seconds a step | over the plain loop |", "|---|---|---|"]
    for name, side in sides.items():
        seconds = side.seconds[WARM_UP_ROUNDS:]
        lines.append(f"| {name} | {format_median(seconds)} | {format_ratio(seconds, plain.seconds[WARM_UP_ROUNDS:])} |")
    difference = max(abs(a - b) for a, b in zip(ours.losses, plain.losses, strict=True))
    lines += ["", f"Largest difference between our loss and the plain loop's in {len(ours.losses)} steps: {difference}"]
    publish_table("distilbert", "A step of DistilBERT, batches of 8 padded texts: median [quartiles]", lines)


if __name__ == "__main__":
    main()
