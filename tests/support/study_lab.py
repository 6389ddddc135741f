"""A study on a stepped cluster. Jobs use the real run queue, but training only writes a record and a status."""

import json
import math

import h5py

from structlearn.hpc.config import yaml_io
from structlearn.hpc.run_folder import read_status
from structlearn.jobs.clusters.backends import query_run_states
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.state.attempts import CONFIG_ERROR_CODE, Attempt, append_attempt
from tests.support.stepped_cluster import SteppedCluster

RATES = [0.01, 0.1, 1]


def accuracy(config):
    """The best rate is a hundredth of the batch size."""
    return 0.9 - abs(math.log10(100 * config["optimizer"]["lr"] / config["data"]["batch_size"])) / 10


def write_model(run_dir, weights=0):
    """Give a run a last checkpoint whose one tensor has the checksum `weights`."""
    checkpoint = run_dir / "checkpoints" / "step-000000001-epoch-00001"
    checkpoint.mkdir(parents=True, exist_ok=True)
    (checkpoint / "shared.h5").touch()
    files = {"shared.h5": {"tensors": {"answer/weight": {"crc32": weights}}}}
    (checkpoint / "manifest.json").write_text(json.dumps({"manifest": {"files": files}}))


class Lab(SteppedCluster):
    """The test accuracy ranks the runs the other way round, and the loss falls with the rate."""

    accuracy = staticmethod(accuracy)

    def _train(self, run_dir, _):
        if read_status(run_dir).get("state") == "done":
            return
        config = yaml_io.load_yaml(run_dir / "config.yaml")
        rate = config["optimizer"]["lr"]
        self.starts[run_dir.name] += 1
        if self.outcome(rate) == "failed":
            (run_dir / "status.json").write_text(json.dumps({"state": "stopped", "exit_code": 1}))
            append_attempt(run_dir, Attempt("job", 0, 0, CONFIG_ERROR_CODE, "failed"))
            return
        with h5py.File(run_dir / "record.h5", "w") as file:
            score, file.attrs["schema_version"] = self.accuracy(config), 1
            file["epochs/epoch"], file["epochs/valid_loss"] = [1], [1 / rate]
            file["epochs/valid_accuracy"], file["epochs/test_accuracy"] = [score], [1 - score]
        if "model.weights" in self.file.read_text():
            write_model(run_dir)
        (run_dir / "status.json").write_text(json.dumps({"state": "done", "ended_by": self.outcome(rate), "epoch": 1}))

    def send(self, *overrides, rates=RATES, name="SGD", others=None, dry_run=False, only=(), **sweep):
        sweep = {"seeds": 2, "variants": {name: {"tune": {"optimizer.lr": rates}}, **(others or {})}} | sweep
        values = {"run_dir": str(self.folder.path), "data": {"batch_size": 10}, "optimizer": {"name": "sgd"}}
        self.file.write_text(json.dumps(values | {"sweep": sweep}))
        assert submit_sweep(self.file, overrides, "slurm", dry_run=dry_run, as_json=dry_run, only=only) == 0

    def runs(self, stage="final"):
        """Return the variant, rate and seed of the finished runs of a stage, as their folders have them."""
        found = []
        for file in self.folder.path.glob("*/variant.json"):
            variant = json.loads(file.read_text())
            rows = [variant, *(shared["variant"] for shared in variant.get("shared_with", ()))]
            if read_status(file.parent).get("state") == "done":
                config = yaml_io.load_yaml(file.with_name("config.yaml"))
                names = [row["name"] for row in rows if row.get("stage") == stage]
                found += [(name, config["optimizer"]["lr"], config["seed"]) for name in names]
        return sorted(found)

    def failed(self):
        return [state.id for state in query_run_states(self.folder) if state.kind == "failed"]


def seeds_of(rate, name="SGD", seeds=(0, 1)):
    return [(name, rate, seed) for seed in seeds]
