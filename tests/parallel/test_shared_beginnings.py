"""Runs on two ranks share their beginning in real jobs."""

import json
import subprocess
import sys

import h5py
import pytest

from structlearn.hpc.config import yaml_io
from tests.support.identical import trained_state

pytestmark = pytest.mark.parallel

EXCHANGES = {
    "sync": {"name": "sync"},
    "diloco": {"name": "local_sgd", "tau": 3, "outer_lr": 0.7, "outer_momentum": 0.9},
}


@pytest.mark.parametrize(("exchange", "optimizer"), [("sync", "auto"), ("diloco", "adamw")])
def test_the_longer_run_ends_with_the_bits_and_costs_of_a_run_alone(tmp_path, environment, exchange, optimizer):
    def submit(name, lengths):
        values = {
            "run_dir": name,
            "model": {"name": "mlp", "widths": [16]},
            "optimizer": {"name": optimizer},
            "schedule": {"name": "constant" if optimizer == "auto" else "wsd"},
            "exchange": EXCHANGES[exchange],
            "answer": "last",
            "resources": {"ranks": 2},
            "sweep": {"grid": {"steps": lengths}},
        }
        (tmp_path / "sweep.yaml").write_text(json.dumps(values))
        line = [sys.executable, "-m", "structlearn.jobs", "submit", "sweep.yaml", "--cluster", "debug"]
        subprocess.run(line, cwd=tmp_path, env=environment, check=True, timeout=300)
        files = (tmp_path / name).glob("*/config.yaml")
        return next(file.parent for file in files if yaml_io.load_yaml(file)["steps"] == 50)

    longer, alone = submit("runs", [20, 50]), submit("alone", [50])
    assert trained_state(longer) == trained_state(alone)
    with h5py.File(longer / "record.h5") as record, h5py.File(alone / "record.h5") as expected:
        assert json.loads(record.attrs["shared_beginning"])["step"] == (20 if optimizer == "auto" else 16)
        for column in ("samples", "network_bytes", "valid_loss"):
            assert record["epochs"][column][-1] == expected["epochs"][column][-1]
