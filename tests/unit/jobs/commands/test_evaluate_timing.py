"""Inference time: what is timed, and how ``evaluate`` and ``export`` keep it."""

import json
import shutil
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.trained import latency
from structlearn.jobs.commands.evaluate import evaluate_command
from structlearn.jobs.commands.export import export_command
from structlearn.jobs.commands.submit import submit_sweep

pytestmark = pytest.mark.device_ci


class Ticking(nn.Module):
    """Moves a clock of its own: by so much a sample, and every other call is disturbed."""

    def __init__(self, seconds):
        super().__init__()
        self.seconds, self.now, self.calls = seconds, 0.0, 0

    def forward(self, inputs):
        assert not torch.is_grad_enabled()
        assert torch.get_num_threads() == 1
        self.calls += 1
        self.now += self.seconds * len(inputs) + self.calls % 2


@pytest.mark.parametrize(
    ("seconds", "size", "times"), [(0.002, 5, (2, 512)), (0.1, 5, (100, None)), (0.002, 150_000, (2, None))]
)
def test_the_quickest_call_counts_and_a_cpu_is_spared_large_batches(seconds, size, times, monkeypatch):
    model = Ticking(seconds)
    monkeypatch.setattr(latency, "time", SimpleNamespace(perf_counter=lambda: model.now))
    found = latency.measure_latency(model, torch.zeros(2, size))
    assert (found["ms"], found["batch_ms"]) == times


@pytest.fixture
def runs(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(latency, "MIN_SECONDS", 0.0)
    (tmp_path / "s.yaml").write_text(
        f"{{run_dir: {tmp_path}/s, epochs: 1, model: {{widths: [8]}}, sweep: {{seeds: 3}}}}"
    )
    assert submit_sweep(tmp_path / "s.yaml", [], "debug", dry_run=False, as_json=False) == 0
    capsys.readouterr()
    return sorted(path.parent for path in tmp_path.glob("s/*/record.h5"))


def test_of_a_sweep_all_is_evaluated_that_can_be(runs, capsys):
    whole, cleaned, new = runs
    shutil.rmtree(cleaned / "checkpoints")
    (new / "status.json").write_text("{}")
    assert evaluate_command(whole.parent, [], as_json=True) == 1
    said = json.loads(capsys.readouterr().out)
    assert (list(said["runs"]), list(said["errors"])) == ([whole.name], [cleaned.name])
    scored = said["runs"][whole.name]
    assert scored["test_accuracy"] == json.loads((whole / "status.json").read_text())["test_accuracy"]
    assert json.loads((whole / "inference.json").read_text()) == {"epochs": 1, "answer_epoch": 1, **scored["inference"]}
    for run in (whole, cleaned):
        (run / "status.json").write_text("{}")
    with pytest.raises(RunError, match="none of its runs is done"):
        evaluate_command(whole.parent, [], as_json=False)


def test_export_keeps_a_time_of_the_same_network_and_evaluate_replaces_it(runs, tmp_path, capsys):
    path, kept = runs[0] / "inference.json", {"device": "another", "ms": 7, "batch": 256, "batch_ms": None}
    for epochs, answer in ((2, 1), (1, 0), (1, 1)):
        path.write_text(json.dumps({"epochs": epochs, "answer_epoch": answer, **kept}))
        said = export_command(runs[0], None, tmp_path / "net.safetensors")
        assert ("another" in said, "another" in path.read_text()) == (epochs == answer,) * 2
    assert evaluate_command(runs[0], [], as_json=False) == 0
    assert "another" not in path.read_text()
    assert "ms for one sample" in capsys.readouterr().out


def test_scores_come_where_no_time_can_be_kept_or_measured(runs, monkeypatch, capsys):
    (runs[0] / "inference.json").mkdir()
    assert evaluate_command(runs[0], [], as_json=False) == 0
    assert "reports lack this time" in capsys.readouterr().err
    monkeypatch.setattr(latency, "measure_latency", lambda model, *_, **__: model(torch.zeros(1, 1)))
    assert evaluate_command(runs[1], [], as_json=False) == 0
    out, err = capsys.readouterr()
    assert "validation" in out
    assert "no inference time (RuntimeError" in err
