"""Whole runs with Alrao, in this process: what they record, keep and refuse."""

import json
import math

import h5py
import numpy as np
import pytest
import torch

from structlearn import analysis
from structlearn.hpc import data
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.files.record import Record
from structlearn.hpc.methods import build_training, final_model
from structlearn.hpc.rank import run_rank as run
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.pruning.cut_decision import Decision

DIGITS = {"epochs": 2, "model": {"name": "mlp", "widths": [64]}, "data": {"name": "digits"}}


@pytest.fixture(autouse=True)
def _torch_as_before():
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def train(tmp_path, capsys, optimizer, **sections):
    """(the JSON summary, every dataset of the record's /alrao, the columns of /epochs)."""
    config = validate_config({**DIGITS, "optimizer": optimizer, **sections, "run_dir": str(tmp_path / "run")})
    assert run(config, StopRequest(), progress="none", as_json=True) == 0
    summary = json.loads(capsys.readouterr().out.splitlines()[-1])
    found = {}
    with h5py.File(tmp_path / "run" / "record.h5") as file:
        file["alrao"].visititems(lambda name, node: found.update({name: node[()]} if hasattr(node, "shape") else {}))
        return summary, found, {name: column[()] for name, column in file["epochs"].items()}


@pytest.mark.device_ci
@pytest.mark.parametrize("name", ["alrao", "alrao-adam"])
def test_a_run_learns_and_records_rates_and_posterior(tmp_path, capsys, name):
    optimizer = {"name": name, "posterior_every": 10, **({"lr_max": 0.01} if name == "alrao-adam" else {})}
    summary, found, epochs = train(tmp_path, capsys, optimizer)
    assert summary["test_accuracy"] > 0.8
    assert found["step"].tolist() == sorted({*range(10, epochs["step"][-1] + 1, 10), *epochs["step"].tolist()})
    assert found["posterior"].shape == (len(found["step"]), 10)
    np.testing.assert_allclose(found["posterior"].sum(1), 1)
    assert not found["heads_lost"].any()
    assert not found["units_lost"].any()
    rates = found["rates/features.1"]
    assert len(rates) == 64
    assert rates.min() >= 1e-5 * 0.999
    high = optimizer.get("lr_max", 10.0)
    np.testing.assert_allclose(found["rates/head"], 1e-5 * (high / 1e-5) ** (np.arange(10) / 9), rtol=1e-5)
    assert (epochs["lr"] == 1).all()
    assert summary["parameters"] == 64 * 65 + 10 * 10 * 65


def test_each_unit_that_is_left_has_its_own_rate_in_the_record_also_after_a_resume(tmp_path, capsys, monkeypatch):
    (tmp_path / "every_other.py").write_text(
        "import structlearn\n"
        "class Pruner(structlearn.CustomPruner):\n"
        "    def plan(self, epoch):\n"
        "        return {name: list(range(1, width, 2)) for name, width in self.widths.items()}\n"
    )
    monkeypatch.chdir(tmp_path)
    for epochs, kept in ((1, slice(1, None, 2)), (2, slice(3, None, 4))):
        _, found, _ = train(tmp_path, capsys, {"name": "alrao"}, epochs=epochs, pruning={"name": "every_other:Pruner"})
        assert len(found["rates/features.1"]) == 64
        np.testing.assert_array_equal(found["kept_rates/model.features.1"], found["rates/features.1"][kept])


def test_the_kept_rates_match_the_structure_and_follow_the_sorting_of_scalp(tmp_path, capsys):
    pruning = {"name": "scalp", "strength": 0.0, "threshold": 0.1}
    _, found, _ = train(tmp_path, capsys, {"name": "alrao"}, pruning=pruning)
    records = analysis.load(tmp_path / "run")
    last = records.structure.iloc[-1]
    kept = records.kept_rates.loc[records.kept_rates["layer"] == last["layer"], "rate"]
    places = [found["rates/features.1.0"].tolist().index(rate) for rate in kept]
    assert len(set(places)) == last["width"] < 64
    assert places != sorted(places)


def test_a_schedule_is_a_factor_on_all_rates(tmp_path, capsys):
    schedule = {"name": "step", "milestones": [1], "factor": 0.25}
    _, _, epochs = train(tmp_path, capsys, {"name": "alrao"}, schedule=schedule)
    assert epochs["lr"].tolist() == [1, 0.25]


def test_heads_are_dropped_after_the_epochs_that_were_asked_for(tmp_path, capsys):
    _, found, epochs = train(
        tmp_path, capsys, {"name": "alrao", "drop_heads_after": 1, "posterior_every": None}, epochs=3
    )
    assert found["step"].tolist() == epochs["step"].tolist()
    assert found["heads_lost"].tolist() == [0, 9, 9]
    best = found["posterior"][0].argmax()
    for later in found["posterior"][1:]:
        assert later.tolist() == [float(head == best) for head in range(10)]
    assert len(found["rates/head"]) == 10
    assert epochs["parameters"].tolist() == [64 * 65 + heads * 10 * 65 for heads in (10, 1, 1)]
    ended = final_model.load_finished_run(tmp_path / "run")
    assert sum(map(torch.numel, ended.model.parameters())) == 64 * 65 + 10 * 65


def test_heads_that_would_be_dropped_at_the_end_are_in_the_answer(tmp_path, capsys):
    summary, found, _ = train(tmp_path, capsys, {"name": "alrao", "heads": 3, "drop_heads_after": 2})
    assert not found["heads_lost"].any()
    assert summary["parameters"] == 64 * 65 + 3 * 10 * 65
    assert len(final_model.load_finished_run(tmp_path / "run", plain=False).model.switch.alive) == 3


def test_frozen_units_have_the_rate_zero_in_the_record(tmp_path, capsys):
    _, found, _ = train(tmp_path, capsys, {"name": "alrao", "frozen": 0.5, "heads": 2})
    share = (found["rates/features.1"] == 0).mean()
    assert 0.25 < share < 0.75


def test_a_network_without_a_linear_output_layer_is_refused_in_one_sentence(tmp_path, monkeypatch):
    (tmp_path / "odd_net.py").write_text(
        "from torch import nn\n"
        "def build(input_shape, outputs):\n"
        "    return nn.Sequential(nn.Flatten(), nn.Bilinear(1, 1, 1))\n"
    )
    monkeypatch.chdir(tmp_path)
    config = validate_config({**DIGITS, "model": {"name": "odd_net:build"}, "optimizer": {"name": "alrao"}})
    dataset = data.load_dataset(config.data, 0)
    methods = build_training.configured_methods(config)
    said = r"optimizer\.name: alrao does not suit this model: the output layer"
    with pytest.raises(ConfigError, match=said), build_training.as_config_errors(methods):
        build_training.build_training(config, methods, dataset, torch.zeros(2, *dataset.input_shape), dataset.task, 10)


@pytest.mark.parametrize(
    ("optimizer", "exchange", "said"),
    [
        ({"lr_min": 1.0, "lr_max": 0.1}, {}, "optimizer.lr_min: got 1, above optimizer.lr_max: 0.1"),
        ({"rates": "per_rank"}, {"exchange": {"name": "sync"}}, "optimizer.rates: per_rank gives each rank"),
        ({"nesterov": True}, {}, "optimizer.nesterov: true needs optimizer.momentum above 0"),
    ],
)
def test_what_cannot_be_is_refused_before_a_rank_starts(tmp_path, optimizer, exchange, said):
    values = {**DIGITS, **exchange, "optimizer": {"name": "alrao", **optimizer}, "run_dir": str(tmp_path / "run")}
    with pytest.raises(ConfigError) as caught:
        check_config(validate_config(values), 1, 1)
    assert any(problem.startswith(said) for problem in caught.value.problems), caught.value.problems


def parts(tmp_path, rank=0, **optimizer):
    values = {**DIGITS, "optimizer": {"name": "alrao", **optimizer}, "exchange": {"name": "none"}}
    config = validate_config({**values, "run_dir": str(tmp_path)})
    (tmp_path / "logs").mkdir(exist_ok=True)
    comm = SingleProcess()
    comm.rank = rank
    return build_components(config, comm, StopRequest(), lambda _: None)


def test_rates_follow_from_the_seed_and_per_rank_from_the_rank(tmp_path):
    def rates(rank, **optimizer):
        return parts(tmp_path, rank, **optimizer).optimizer.param_groups[0]["rates"]

    assert torch.equal(rates(0), rates(1))
    assert torch.equal(rates(1, rates="per_rank"), rates(1, rates="per_rank"))
    assert not torch.equal(rates(0, rates="per_rank"), rates(1, rates="per_rank"))


def test_clipping_leaves_the_heads_out(tmp_path):
    made = parts(tmp_path, clip_norm=1.0)
    (clipping,) = made.training.acting
    clipped = {id(parameter) for parameter in clipping.parameters}
    heads = {id(parameter) for parameter in made.model.heads.parameters()}
    assert not clipped & heads
    assert clipped | heads == {id(parameter) for parameter in made.model.parameters()}


def test_the_record_keeps_its_rows_over_a_save(tmp_path):
    record, again = Record(), Record()
    record.alrao.rates = {"features.1": torch.tensor([0.5, 0.25]), "head": torch.tensor([1.0])}
    record.alrao.kept_rates = {"model.features.1": torch.tensor([0.25])}
    record.alrao.append(7, [0.75, 0.25], 0, 1)
    record.alrao.append(9, [1.0, 0.0], 1, 2)
    again.load_state_dict(record.state_dict())
    for one, other in zip(record.alrao.arrays().items(), again.alrao.arrays().items(), strict=True):
        assert one[0] == other[0]
        np.testing.assert_array_equal(one[1], other[1])
    empty = Record()
    empty.load_state_dict(Record().state_dict())
    assert len(empty.alrao) == 0


def test_regression_is_scored_by_the_squared_error_of_the_best_head(tmp_path, capsys):
    generator = np.random.default_rng(0)
    x = generator.normal(size=(400, 5))
    y = np.stack([x @ generator.normal(size=5), np.sin(x[:, 0])], 1)
    np.savez(tmp_path / "points.npz", x=x, y=y)
    sections = {
        "data": {"name": "tabular", "root": str(tmp_path / "points.npz"), "task": "regression"},
        "model": {"name": "mlp", "widths": [64]},
        "epochs": 20,
    }
    summary, found, _ = train(tmp_path, capsys, {"name": "alrao"}, **sections)
    assert math.isfinite(summary["test_loss"])
    assert summary["test_loss"] < 0.5 * y.var()
    assert found["posterior"].shape[1] == 10


class Two(SingleProcess):
    """Two ranks of which the other one says what it is told to."""

    def __init__(self, other):
        super().__init__()
        self.other = other

    def all_gather(self, value, what):
        return [value, self.other]


def test_a_head_that_another_rank_has_lost_has_no_part_in_the_consensus_and_is_not_chosen(tmp_path):
    made = parts(tmp_path, heads=3, drop_heads_after=1)
    switch = made.model.switch
    switch.update(torch.tensor([-1.0, -3.0, -2.0]), torch.ones(()))
    assert int(switch.posterior().argmax()) == 0
    with made.callbacks.consensus(Two([False, True, True])):
        assert switch.alive.tolist() == [False, True, True]
        made.callbacks.after_epoch(1, 10)
    assert made.callbacks.decision() == Decision(head=2)  # the best of those that both have


def test_the_consensus_leaves_a_ranks_heads_as_they_were(tmp_path):
    made = parts(tmp_path, heads=3)
    with made.callbacks.consensus(Two([True, False, True])):
        assert made.model.switch.posterior()[1] == -math.inf
    assert made.model.switch.alive.all()
    assert made.model.switch.posterior().isfinite().all()
