"""The key ``swa`` of a run: which steps are in the mean, what the run ends with, and how it goes on."""

import pytest
import torch
from devices import DEVICE
from torch.optim.swa_utils import update_bn

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.all_checks import check_config
from structlearn.hpc.config.checks.weak_choices import weak_choice_warnings
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.task.score import Score

RUN = {
    "epochs": 2,
    "data": {"name": "digits", "train_size": 320},
    "model": {"name": "mlp", "widths": [16], "norm": "batch"},
    "swa": {"samples": 100},
}
"""Ten steps an epoch."""


@pytest.fixture(autouse=True)
def _torch_as_before():
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def trained(folder, **sections):
    """Return a run that has gone on to its end, and the weights of its first layer after each of its new steps."""
    config = validate_config({**RUN, **sections, "run_dir": str(folder)})
    freeze_config(config)
    run = Engine(build_components(config, SingleProcess(), StopRequest(), print))
    if (loaded := run.components.checkpoints.load()) is not None:
        restore_checkpoint(run, loaded)
    seen = []
    run.components.optimizer.register_step_post_hook(
        lambda *_: seen.append(run.components.model.features[1].weight.clone())
    )
    assert run.run(SilentDisplay()) == "done"
    return run, torch.stack(seen)


def test_the_run_ends_with_the_mean_of_its_last_quarter_and_its_statistics(tmp_path):
    run, seen = trained(tmp_path / "run")
    model = load_finished_run(tmp_path / "run").model
    torch.testing.assert_close(model.features[1].weight, seen[15:].mean(0))
    found = model.features[2].running_var.clone()
    update_bn(list(run.components.loader.epoch_batches(0))[:4], model.to(DEVICE))
    torch.testing.assert_close(found, model.features[2].running_var)


def test_training_and_the_epochs_before_the_mean_are_as_without_it(tmp_path):
    (run, seen), (plain, others) = trained(tmp_path / "run"), trained(tmp_path / "plain", swa=None)
    assert torch.equal(seen, others)
    torch.testing.assert_close(run.components.model.state_dict(), plain.components.model.state_dict(), rtol=0, atol=0)
    ours, theirs = (each.state.record["epochs"].columns["test_loss"] for each in (run, plain))
    assert ours[0] == theirs[0]
    assert ours[1] != theirs[1]


def test_a_better_network_from_before_the_mean_is_not_the_answer(tmp_path):
    """After the second epoch the steps are so long that no later network is better."""
    worse = {"schedule": {"name": "step", "milestones": [2], "factor": 1e4}, "optimizer": {"clip_norm": 1.0}}
    run, _ = trained(tmp_path / "run", epochs=4, **worse)
    accuracy = run.state.record["epochs"].columns["valid_accuracy"]
    assert accuracy[1] > accuracy[3]
    assert run.state.record.selected_epoch == 4


def test_after_pruning_the_answer_is_the_best_mean_even_if_none_beats_an_earlier_network(tmp_path, monkeypatch):
    accuracies = iter(each for each in (0.5, 0.9, 0.6, 0.8, 0.7) for _ in ("valid", "test"))
    monkeypatch.setattr(Engine, "_evaluate", lambda *_: Score(1.0, next(accuracies)))
    run, _ = trained(tmp_path / "run", epochs=5, swa={"start": 0.4}, pruning={"name": "norm", "until_epoch": 1})
    assert run.state.record.selected_epoch == 4


@pytest.mark.parametrize(("start", "steps"), [(0.75, 10), (0.25, 35)])
def test_with_more_epochs_the_mean_begins_anew_unless_it_would_have_begun(start, steps, tmp_path):
    trained(tmp_path / "run", swa={"start": start})
    run, _ = trained(tmp_path / "run", swa={"start": start}, epochs=4)
    assert run.components.training.average.steps == steps


def test_the_last_level_of_a_ticket_has_a_mean_of_its_own(tmp_path):
    _, seen = trained(tmp_path / "run", sparsity={"name": "ticket", "rounds": 1, "remove_units": False})
    torch.testing.assert_close(load_finished_run(tmp_path / "run").model.features[1].weight, seen[35:].mean(0))


@pytest.mark.parametrize(
    ("other", "told"), [("ema", "take one of them"), ("early_stopping", "before the mean of swa begins")]
)
def test_what_cannot_go_with_it_is_refused(other, told):
    with pytest.raises(ConfigError, match=told):
        check_config(validate_config({**RUN, other: {}}), 1, 1)


def test_the_user_hears_that_pruning_may_end_the_run_before_it():
    (told,) = weak_choice_warnings(validate_config({**RUN, "pruning": {"name": "norm"}}), 1, 20)
    assert "before the mean of swa begins, after 1.5 epochs" in told


def test_a_run_without_it_is_what_it_was():
    assert (
        compute_run_id(validate_config({"swa": None}))
        == compute_run_id(validate_config({}))
        != compute_run_id(validate_config({"swa": {}}))
    )
