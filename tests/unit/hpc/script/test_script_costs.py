"""The costs and the devices in a script's record."""

import json

import h5py
import torch
from script_attempts import attempt, interrupt, make_run

import structlearn
from structlearn.hpc.script.devices import note_device
from structlearn.hpc.script.protocol import ScriptLog
from structlearn.hpc.script.script_record import ScriptRecord
from tests.support.auto_runs import Run

COSTS = ("samples", "tokens", "network_bytes", "train_seconds")


def train(seen, kills=()):
    """Count as the guide does, and be killed at some pairs of an epoch and a batch."""
    model, job = torch.nn.Linear(4, 1), structlearn.job()
    model.register_forward_hook(lambda _, inputs, __: seen.append(len(inputs[0])))
    costs = dict.fromkeys(COSTS, 0)
    for epoch in job.epochs(3, model=model, costs=costs):
        for index, inputs in enumerate(torch.zeros(5, 16, 4)):
            model(inputs)
            costs["samples"] += len(inputs) * job.world_size
            costs["tokens"] += inputs.numel()
            costs["train_seconds"] += 0.5
            job.log(costs, step=5 * epoch + index + 1)
            if (epoch, index) in kills:
                kills.remove((epoch, index))
                interrupt("kill")
        job.log(costs)


def write_record(run_dir):
    ScriptRecord(ScriptLog(run_dir)).write(run_dir, run_id="a", world_size=1, state="done")
    return h5py.File(run_dir / "record.h5")


def test_a_script_counts_what_its_model_has_seen_like_a_configured_run_also_if_it_is_killed(tmp_path):
    data = {"name": "digits", "train_size": 80, "batch_size": 16}
    run = Run(tmp_path / "run", optimizer={"name": "sgd"}, data=data, epochs=3).train()
    seen, kills = [], [(0, 2), (2, 1)]
    attempt(tmp_path / "whole", lambda: train(seen))
    assert [attempt(tmp_path / "killed", lambda: train([], kills)) for _ in range(3)] == ["killed", "killed", None]
    assert sum(seen) == run.epochs["samples"][-1]
    for name in ("whole", "killed"):
        with write_record(tmp_path / name) as record:
            epochs, steps = (
                {cost: record[table][cost][()].tolist() for cost in COSTS} for table in ("epochs", "steps")
            )
        assert (epochs["samples"], epochs["network_bytes"]) == (run.epochs["samples"], run.epochs["network_bytes"])
        assert (epochs["tokens"], epochs["train_seconds"]) == ([320, 640, 960], [2.5, 5, 7.5])
        assert steps["samples"] == list(range(16, 241, 16))
        assert ScriptLog(tmp_path / name).joined.warnings == []


def test_the_record_names_each_kind_of_node_once(tmp_path):
    attempt(make_run(tmp_path), lambda: None)
    for node in ("a node with CPU B", "a node with CPU A and GPU C", "a node with CPU B"):
        note_device(tmp_path, node)
    with write_record(tmp_path) as record:
        assert json.loads(record.attrs["devices"]) == ["a node with CPU A and GPU C", "a node with CPU B"]
