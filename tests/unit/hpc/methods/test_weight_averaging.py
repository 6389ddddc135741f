"""A running average of the weights in a run: what it is, and what the run does with it."""

import json

import h5py
import pytest
import torch
from devices import DEVICE
from torch import nn

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.rank import run_rank
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.stop_signals import StopRequest

RESNET = {"name": "resnet18", "width": 0.0625}


@pytest.fixture(autouse=True)
def _torch_as_before():
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def engine(folder, **sections):
    values = {"epochs": 2, "data": {"name": "digits", "train_size": 320}, "ema": {"decay": 0.8}, **sections}
    config = validate_config({**values, "run_dir": str(folder)})
    freeze_config(config)
    return Engine(build_components(config, SingleProcess(), StopRequest(), print))


def numbers(model: nn.Module) -> dict[str, torch.Tensor]:
    return {name: value.clone() for name, value in model.state_dict().items() if value.is_floating_point()}


def test_the_answer_is_the_average_of_all_steps_statistics_included(tmp_path):
    """By its formula, from the networks after each step."""
    run = engine(tmp_path / "run", model=RESNET)
    model = run.components.model
    average, made = numbers(model), 0

    def add(*_):
        nonlocal average, made
        made += 1
        decay = min(0.8, made / (made + 9))
        average = {name: decay * average[name] + (1 - decay) * value for name, value in numbers(model).items()}

    run.components.optimizer.register_step_post_hook(add)
    run._train_epoch()
    own = numbers(model)
    run._end_epoch()
    assert all(torch.equal(value, own[name]) for name, value in numbers(model).items()), "training goes on from its own"
    run._train_epoch()
    run._end_epoch()
    assert made == 20
    assert run.state.selected_weights is not None
    for name, value in average.items():
        torch.testing.assert_close(run.state.selected_weights[name], value, rtol=1e-4, atol=1e-6)
    assert not torch.equal(run.state.selected_weights["head.weight"], model.head.weight)


def test_the_average_is_what_is_scored_and_exported(tmp_path, capsys):
    values = {"data": {"name": "digits"}, "epochs": 2, "model": RESNET, "ema": {"decay": 0.99}}
    config = validate_config({**values, "run_dir": str(tmp_path / "run")})
    assert run_rank(config, StopRequest(), progress="none", as_json=True) == 0
    summary = json.loads(capsys.readouterr().out.splitlines()[-1])
    run = engine(tmp_path / "again", **values)
    model, hits, count = load_finished_run(tmp_path / "run").model.to(DEVICE), 0, 0
    with torch.no_grad():
        for inputs, targets in run.components.loader.evaluation_batches("test"):
            hits, count = hits + int((model(inputs).argmax(1) == targets).sum()), count + len(targets)
    assert summary["test_accuracy"] == hits / count
    plain = validate_config({**values, "ema": None, "run_dir": str(tmp_path / "plain")})
    assert run_rank(plain, StopRequest(), progress="none") == 0
    losses = []
    for name in ("run", "plain"):
        with h5py.File(tmp_path / name / "record.h5") as file:
            losses.append((file["epochs/train_loss"][()].tolist(), file["epochs/test_loss"][()].tolist()))
    assert losses[0][0] == losses[1][0], "it changes nothing in training"
    assert losses[0][1] != losses[1][1]


PRUNED = {
    "model": {"name": "mlp", "widths": [32, 16]},
    "pruning": {"name": "norm", "threshold": 0.7, "strength": 0.02, "absorb": True},
}


def test_it_follows_cuts_and_a_resumed_run_has_the_same_bits(tmp_path):
    went_on = engine(tmp_path / "run", epochs=6, checkpoint={"min_interval_s": 0}, **PRUNED)
    for _ in range(3):
        went_on._train_epoch()
        went_on._end_epoch()
    went_on.components.checkpoints.wait_for_save()
    went_on.components.record_file.flush_quietly()
    widths = [len(layer.weight) for layer in went_on.components.model.modules() if isinstance(layer, nn.Linear)]
    assert sum(widths) < 32 + 16 + 10
    resumed = engine(tmp_path / "run", epochs=6, **PRUNED)
    loaded = resumed.components.checkpoints.load()
    assert loaded is not None
    restore_checkpoint(resumed, loaded)
    for run in (went_on, resumed):
        run._train_epoch()
        run._end_epoch()
        run.components.checkpoints.wait_for_save()  # both write into one folder
        run.components.record_file.flush_quietly()
    averages = [run.components.training.average for run in (went_on, resumed)]
    assert averages[0].steps == averages[1].steps == 40
    for name, value in averages[0].values.items():
        assert torch.equal(value, averages[1].values[name])
        assert value.shape == went_on.components.model.state_dict()[name].shape


def test_what_biases_absorb_before_a_cut_is_in_the_average_too(tmp_path):
    """The average starts as the network, and both are cut alike."""
    run = engine(tmp_path / "run", **PRUNED)
    components = run.components
    run._train_epoch()
    average = components.training.average
    for layer in (components.model.features[1], components.model.features[3]):
        with torch.no_grad():
            layer.weight[:4] = 0  # what is left is their bias
            layer.bias[:4] = 0.5
    average.restart(5)
    inputs = components.loader.example_inputs()

    def answer():
        components.model.eval()
        with components.training.evaluation_weights(), torch.no_grad():
            return components.model(inputs)

    assert components.training.prune_after_epoch(1)
    assert any(max(map(abs, shift)) > 1e-3 for shift in components.training.last_decision.shifts.values())
    torch.testing.assert_close(answer(), components.model(inputs), rtol=1e-4, atol=1e-5)


def test_a_run_without_it_is_what_it_was():
    assert (
        compute_run_id(validate_config({"ema": None}))
        == compute_run_id(validate_config({}))
        != compute_run_id(validate_config({"ema": {}}))
    )
