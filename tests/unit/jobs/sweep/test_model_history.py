"""Runs that start from another variant's models get the right ones, whatever happened before."""

import json
import random
import shutil
from pathlib import Path

import h5py
import pytest

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.run_folder import read_status
from structlearn.jobs.commands.cancel import cancel_sweep
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from tests.support.stepped_cluster import SteppedCluster
from tests.support.study_lab import write_model

RATES = [0.01, 0.1, 1]


class Chain(SteppedCluster):
    """Each variant starts from the models of the one before it, and has a list of rates or one. The highest wins."""

    def __init__(self, path, monkeypatch, rates):
        super().__init__(path, monkeypatch)
        self.rates, self.seeds, self.names = rates, 2, ["Dense", "Pruned", "Twice"][: len(rates)]

    def send(self):
        variants = {}
        for index, (name, rates) in enumerate(zip(self.names, self.rates, strict=True)):
            variants[name] = {"tune": {"optimizer.lr": rates}} if len(rates) > 1 else {"optimizer.lr": rates[0]}
            if index:
                variants[name]["model.weights"] = {"variant": self.names[index - 1]}
        sweep = {"seeds": self.seeds, "variants": variants}
        values = {"run_dir": str(self.folder.path), "optimizer": {"name": "sgd"}, "sweep": sweep}
        self.file.write_text(json.dumps(values))
        assert submit_sweep(self.file, (), "slurm", dry_run=False, as_json=False) == 0

    def _train(self, run_dir, _):
        if read_status(run_dir).get("state") == "done":
            return
        config = yaml_io.load_yaml(run_dir / "config.yaml")
        if weights := config["model"].get("weights"):
            assert Path(weights).parent == run_dir.parent
            assert (Path(weights) / "record.h5").exists()
        self.starts[run_dir.name] += 1
        with h5py.File(run_dir / "record.h5", "w") as file:
            file.attrs["schema_version"] = 1
            file["epochs/epoch"], file["epochs/valid_loss"] = [1], [1]
            file["epochs/valid_accuracy"] = [config["optimizer"]["lr"]]
        write_model(run_dir)
        (run_dir / "status.json").write_text(json.dumps({"state": "done", "ended_by": "epochs", "epoch": 1}))

    def trainings(self, run):
        """Return the rate and the seed of each training that has gone into a run's model, the first one first."""
        config = yaml_io.load_yaml(self.folder.run_dir(run) / "config.yaml")
        weights = config["model"].get("weights")
        return [*(self.trainings(Path(weights).name) if weights else ()), (config["optimizer"]["lr"], config["seed"])]

    def check(self):
        self.finish()
        for _ in self.names:
            self.retry()
            self.finish()
        assert collect_sweep(self.folder.path, None, as_json=False) == 0
        finals = [run for run in self.folder.runs().values() if run.variant.stage == "final"]
        for count, name in enumerate(self.names, start=1):
            wanted = [[(max(rates), seed) for rates in self.rates[:count]] for seed in range(self.seeds)]
            assert sorted(self.trainings(run.id) for run in finals if run.variant.name == name) == wanted
        assert set(self.starts.values()) == {1}

    def move(self):
        self.jobs.clear()
        moved = self.folder.path.with_name(f"{self.folder.path.name}-copy")
        self.folder = SweepFolder(shutil.copytree(self.folder.path, moved))


def draw_rates(draw):
    return draw.sample(RATES, draw.choice([1, 1, 2]))


def disturb(chain, draw):
    event = draw.choice(["rates", "rates", "seeds", "rename", "cancel", "lose", "retry", "copy"])
    index = draw.randrange(len(chain.names))
    print(f"--- {event} {index}")
    if event == "rates":
        chain.rates[index] = draw_rates(draw)
    elif event == "seeds":
        chain.seeds = 3 - chain.seeds
    elif event == "rename":
        chain.names[index] += "2"
    elif event == "cancel":
        chain.jobs.clear()
        cancel_sweep(chain.folder.path, [])
    elif event == "lose" and chain.jobs:
        del chain.jobs[draw.choice(list(chain.jobs))]
    elif event == "retry":
        chain.retry()
    elif event == "copy":
        chain.move()
    if event in {"rates", "seeds", "rename"}:
        chain.send()


@pytest.mark.parametrize("seed", range(13))
def test_each_run_starts_from_the_present_winner_with_its_seed_after_any_history(tmp_path, monkeypatch, seed):
    draw = random.Random(seed)
    chain = Chain(tmp_path, monkeypatch, [draw_rates(draw) for _ in range(draw.choice([2, 3]))])
    chain.send()
    for _ in range(draw.randint(2, 6)):
        for _ in range(draw.choice([0, 3, 8, 20])):
            if chain.jobs:
                chain.step(draw.choice(list(chain.jobs)))
        disturb(chain, draw)
    chain.check()


def test_a_copy_retries_its_runs_from_its_own_models(tmp_path, monkeypatch):
    chain = Chain(tmp_path, monkeypatch, [[0.1], [0.01]])
    chain.send()
    while len(chain.folder.runs()) == chain.seeds:
        chain.step()
    before = {run: compute_run_id(load_frozen_config(chain.folder.run_dir(run))) for run in chain.folder.runs()}
    chain.move()
    chain.check()
    assert {run: compute_run_id(load_frozen_config(chain.folder.run_dir(run))) for run in before} == before
