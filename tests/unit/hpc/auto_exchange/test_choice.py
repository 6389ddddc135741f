"""Which exchange a run with ``auto`` has before it measures."""

import json

import pytest

from structlearn.hpc.auto_exchange.choice import apply_choice, earlier_choice
from structlearn.hpc.comm.single_process import SingleProcess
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
