"""How a run's other keys and its stored choice limit ``exchange.name: auto``."""

import json
from unittest.mock import Mock

import pytest

from structlearn.hpc.auto_exchange.choice import apply_choice, choose_exchange, earlier_choice
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.exchange_choice.throughput_model import Link, Workload
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import validate_config


@pytest.mark.parametrize(
    ("given", "name"),
    [
        ({"accumulate": 2}, "sync"),
        ({"optimizer": {"name": "alrao", "rates": "per_rank"}}, "persyn"),
        ({"compute": {"fault_tolerance": "shrink"}}, "gossip"),
    ],
)
def test_a_run_without_a_choice_has_the_exchange_of_its_released_checkpoints(given, name):
    assert apply_choice(validate_config({"exchange": {"name": "auto"}, **given}), {}, 2).exchange.name == name


@pytest.mark.parametrize(
    ("section", "accumulate", "has_mpi", "is_kept"),
    [
        ({"name": "gossip", "rho": 1.0, "compress": "int8"}, 2, True, True),
        ({"name": "async_mean", "compress": "int4"}, 2, True, True),
        ({"name": "async_mean", "compress": "int4"}, 2, False, False),
        ({"name": "sync", "balance": True}, 2, False, True),
        ({"name": "sync", "balance": True}, 1, True, False),
    ],
)
def test_a_stored_choice_is_kept_while_it_is_allowed(section, accumulate, has_mpi, is_kept, tmp_path):
    config = validate_config({"exchange": {"name": "auto"}, "accumulate": accumulate, "run_dir": str(tmp_path)})
    choice = {"exchange": section, "label": "", "reason": "", "measured": {}}
    (tmp_path / "exchange.json").write_text(json.dumps({"run_id": compute_run_id(config), "choice": choice}))
    comm = SingleProcess()
    comm.size, comm.has_channels = 2, has_mpi
    assert earlier_choice(config, comm) == (choice if is_kept else {})


@pytest.mark.parametrize(
    ("compute", "has_mpi", "name", "advises_balance"),
    [
        ({}, True, "async_mean", True),
        ({}, False, "sync", True),
        ({"fault_tolerance": "shrink"}, True, "async_mean", False),
        ({"deterministic": True}, True, "sync", False),
    ],
)
def test_a_slow_rank_gets_what_the_run_allows(compute, has_mpi, name, advises_balance, tmp_path, monkeypatch):
    measured = Workload(parameters=1000, step_s=1.0, slowest=4.0), Link(0.0, 1e9, 0.0)
    monkeypatch.setattr("structlearn.hpc.auto_exchange.choice.measure", lambda *_: measured)
    config = validate_config({"exchange": {"name": "auto"}, "compute": compute, "run_dir": str(tmp_path)})
    comm = SingleProcess()
    comm.size, comm.has_channels = 2, has_mpi
    choice = choose_exchange(config, Mock(training=Mock(cuts=Mock(final_fraction=1.0))), Mock(), comm)
    assert choice["exchange"]["name"] == name
    assert ("accumulate" in choice["reason"]) == advises_balance
