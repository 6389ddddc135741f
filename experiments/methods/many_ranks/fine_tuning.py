"""Should trained layers get `auto`'s factor for the ranks? Fine-tune MiniLM's first layer on TREC, with local SGD."""

import argparse
import copy
import csv
import logging
import sys
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import pandas as pd
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector

sys.path.append(str(Path(__file__).resolve().parents[3]))

from experiments._shared.shared_data import MINILM
from experiments.methods.many_ranks.simulation import SimulatedRank, simulate
from structlearn import methods
from structlearn.analysis.resumable_csv import ResumableCsv
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange import PauseSchedule, build_exchange
from structlearn.hpc.exchange.exchange_replicas import ExchangeReplicas
from structlearn.methods.method import Setting
from structlearn.schedule_free.rank_factor import choose_rank_factor
from structlearn.training.core import TrainingCore

RANKS, BATCH_SIZE, STEPS, TEST_SIZE = 8, 4, 60, 1500
WIDTH, CLASSES = 384, 50
EXCHANGE: Final = {"name": "persyn", "tau": 2, "consensus_every": None}
SIDES: Final = ("all_reduce", "no_factor", "new_layers", "all_layers")
SCORES: Final = ("test_accuracy", "test_loss", "distance")
"""The distance is that of the trained layer from its pretrained weights."""


class Problem(NamedTuple):
    """The pretrained layer, and the questions as MiniLM's frozen embeddings. The first questions are for testing."""

    layer: nn.Module
    questions: list[Tensor]
    classes: Tensor


@torch.no_grad()
def load_problem(folder: Path) -> Problem:
    """Return all of TREC's questions in random order, with their fine classes."""
    from transformers import AutoModel, AutoTokenizer

    files = [folder / "trec" / name for name in ("train.tsv", "test.tsv")]
    table = pd.concat([pd.read_csv(file, sep="\t", quoting=csv.QUOTE_NONE) for file in files])
    table = table.sample(frac=1, random_state=0)
    bert = AutoModel.from_pretrained(MINILM, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    tokens = AutoTokenizer.from_pretrained(MINILM)(list(table.question))["input_ids"]
    questions = [bert.embeddings(torch.tensor([question]))[0] for question in tokens]
    classes = torch.tensor(pd.factorize(table.label + ":" + table.fine, sort=True)[0])
    return Problem(bert.encoder.layer[0].train(), questions, classes)


class Classifier(nn.Module):
    """A copy of the pretrained layer, and a new head on the mean of a question's tokens."""

    def __init__(self, layer: nn.Module) -> None:
        super().__init__()
        self.layer, self.head = copy.deepcopy(layer), nn.Linear(WIDTH, CLASSES)

    def forward(self, questions: list[Tensor]) -> Tensor:
        """Return the logits. The questions run as one sequence without padding, and a mask keeps them apart."""
        lengths = list(map(len, questions))
        owners = torch.repeat_interleave(torch.tensor(lengths))
        hidden = self.layer(torch.cat(questions)[None], (owners[:, None] == owners)[None, None])[0].view(-1, WIDTH)
        return self.head(torch.stack([tokens.mean(0) for tokens in hidden.split(lengths)]))


def train_rank(problem: Problem, side: str, seed: int, comm: SimulatedRank) -> Classifier:
    """Train on this rank's part of each batch, and return the model that a run would evaluate. Collective."""
    torch.manual_seed(seed)
    model = Classifier(problem.layer)
    order = TEST_SIZE + torch.randperm(len(problem.questions) - TEST_SIZE)
    batches = order[: STEPS * RANKS * BATCH_SIZE].view(STEPS, comm.size, -1)[:, comm.rank]
    auto = methods.auto(pretrained=["layer"], averaged_ranks=1 if side == "no_factor" else None)
    optimizer = auto.optimizer([{"params": part.parameters()} for part in (model.layer, model.head)])
    core = TrainingCore(model, [auto], Setting())
    core.begin(optimizer)
    config = validate_config({"exchange": EXCHANGE, "optimizer": {"name": "auto"}})
    exchange = build_exchange(config, comm, model, optimizer, PauseSchedule(STEPS, None, comm.size))
    core.connect(ExchangeReplicas(exchange))
    if side == "new_layers":
        optimizer.param_groups[0]["lr"] /= choose_rank_factor(core.replicas, None).value

    core.rate_control.watch_first_step()
    exchange.resume(0, 0)
    for step, batch in enumerate(batches.tolist(), 1):
        optimizer.zero_grad()
        logits = model([problem.questions[index] for index in batch])
        functional.cross_entropy(logits, problem.classes[batch]).backward()
        optimizer.step()
        exchange.after_step(step)
    exchange.quiesce()
    core.average.finalize(model)
    core.replicas.merge_averages()
    exchange.close()
    return model


@torch.no_grad()
def evaluate(problem: Problem, model: Classifier) -> dict[str, float]:
    """Return the scores of a fine-tuned model."""
    logits = torch.cat([model(problem.questions[start : start + 10]) for start in range(0, TEST_SIZE, 10)])
    classes = problem.classes[:TEST_SIZE]
    change = parameters_to_vector(model.layer.parameters()) - parameters_to_vector(problem.layer.parameters())
    return {
        "test_accuracy": round(100 * float((logits.argmax(1) == classes).float().mean()), 2),
        "test_loss": round(float(functional.cross_entropy(logits, classes)), 4),
        "distance": round(float(change.norm()), 3),
    }


def main() -> None:
    """Train what the file of results lacks, and print its means and standard deviations."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder that holds trec/")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results" / "fine-tuning.csv")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    logging.getLogger("structlearn").setLevel(logging.WARNING)
    problem = load_problem(arguments.data)
    rows = ResumableCsv(arguments.results, ("side", "seed", *SCORES), ("side", "seed"))
    done = {(row["side"], int(row["seed"])) for row in rows}
    for seed in arguments.seeds:
        for side in SIDES:
            if (side, seed) not in done:
                ranks = 1 if side == "all_reduce" else RANKS  # one model with all batches takes the same steps
                models = simulate(partial(train_rank, problem, side, seed), ranks, delay=0.0, limit=10 * STEPS)
                rows.append({"side": side, "seed": seed} | evaluate(problem, models[0]))
    print(pd.read_csv(arguments.results).groupby("side", sort=False)[list(SCORES)].agg(["mean", "std"]).round(3))


if __name__ == "__main__":
    main()
