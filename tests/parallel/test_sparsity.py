"""Ranks that prune single weights: one mask on all of them, which holds under every exchange.

mpiexec -n 2 python test_sparsity.py SECTIONS RUN_DIR STEPS
"""

import json
import sys
from pathlib import Path

import pytest

from tests.support import exchange_sections
from tests.support.identical import differences

FILE = Path(__file__)
EXCHANGES = exchange_sections.EXCHANGES | {"none": {"name": "none"}}
TICKET = {"name": "ticket", "rate": 0.7, "rounds": 2, "rewind": 5}
pytestmark = [pytest.mark.parallel, pytest.mark.slow]


def live(sections, run_dir, steps):
    """Train, or stop at the first pause from so many steps on. Check masks and starts at each pause, and tell them."""
    import torch

    from structlearn.hpc.comm.connect import connect_ranks
    from structlearn.hpc.config.frozen_config import freeze_config
    from structlearn.hpc.config.loading import validate_config
    from structlearn.hpc.engine import Engine
    from structlearn.hpc.methods.torch_state import state_checksum
    from structlearn.hpc.recovery.resume import restore_checkpoint
    from structlearn.hpc.reporting.progress_display import SilentDisplay
    from structlearn.hpc.run import build_components
    from structlearn.hpc.runtime.stop_signals import StopRequest

    comm = connect_ranks(60.0)
    common = {"epochs": 2, "data": {"name": "digits", "batch_size": 16}, "model": {"name": "mlp", "widths": [32, 16]}}
    config = validate_config({"run_dir": run_dir, **common, **sections})
    if comm.rank == 0:
        freeze_config(config)
    comm.barrier("make the folder")
    engine = Engine(build_components(config, comm, StopRequest(), print))
    if (loaded := engine.components.checkpoints.load()) is not None:
        restore_checkpoint(engine, loaded)
    parts, seen, between, end = engine.components, [], engine.prepare_to_train, engine._end_epoch
    masks = parts.training.sparsifier.masks

    def begun():
        if begins := between():
            seen.append([masks.digest(), state_checksum(each.detach() for each in parts.model.parameters())])
            own = [each.detach().clone() for each in parts.model.parameters()]
            with parts.exchange.consensus():  # a centre has gone back, too
                torch.testing.assert_close([each.detach() for each in parts.model.parameters()], own)
        return begins

    def held():
        assert not any((layer.weight.cpu() * ~masks.kept[name]).any() for name, layer in masks.layers.items())

    def ended():
        held()
        with parts.exchange.consensus():
            held()
        end()
        if 0 < steps <= engine.state.progress.step:
            parts.rung = engine.state.progress.epoch

    engine.prepare_to_train, engine._end_epoch = begun, ended
    how = engine.run(SilentDisplay())
    everyone = comm.all_gather(seen, "tell")
    if comm.rank == 0:
        widths = sum(parts.training.structure.widths.values())
        print(json.dumps([how, everyone, widths, engine.state.record["epochs"].columns]), flush=True)


@pytest.fixture
def lived(ranks, tmp_path):
    def run(size, sections, name="run", steps=0):
        done = ranks(size, str(FILE), json.dumps(sections), str(tmp_path / name), str(steps))
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout.splitlines()[-1])

    return run


@pytest.mark.parametrize("name", EXCHANGES)
def test_all_ranks_begin_each_level_alike_and_no_exchange_revives_a_weight(name, lived):
    optimizer = {"name": "alrao", "lr_max": 1.0} if name in {"sync", "gossip"} else {"name": "sgd", "lr": 0.05}
    sections = {"sparsity": TICKET, "exchange": EXCHANGES[name], "optimizer": {**optimizer, "weight_decay": 1e-4}}
    how, everyone, units, epochs = lived(3 if "by itself" in name else 2, sections)
    assert (how, len(everyone[0]), epochs["epoch"]) == ("done", 3, [1, 2, 3, 4, 5, 6])
    assert all(each == everyone[0] for each in everyone)
    assert units < 48
    assert epochs["train_loss"][2] > epochs["train_loss"][1]  # the second level starts from the beginning
    assert epochs["valid_accuracy"][3] > 0.25


def test_three_ranks_keep_the_weights_that_one_keeps(lived):
    sections = {"sparsity": {"name": "snip", "rounds": 3}, "epochs": 1, "exchange": EXCHANGES["gossip"]}
    one, three = (lived(size, sections, str(size))[1] for size in (1, 3))
    assert three == one * 3


@pytest.mark.parametrize("name", ["persyn", "easgd in step"])
def test_a_ticket_goes_on_between_two_levels_with_the_same_bits_or_with_other_ranks(name, lived, tmp_path):
    sections = {"sparsity": TICKET, "exchange": EXCHANGES[name]}
    lived(2, sections, "whole")
    for folder, size in (("same", 2), ("more", 3)):
        assert lived(2, sections, folder, steps=80)[0] == "stopped"
        how, everyone, _, epochs = lived(size, sections, folder)
        assert (how, len(everyone[0]), len(epochs["epoch"])) == ("done", 2, 6)
        assert all(each == everyone[0] for each in everyone)
    assert differences(tmp_path / "whole", tmp_path / "same") == []


if __name__ == "__main__":
    live(json.loads(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
