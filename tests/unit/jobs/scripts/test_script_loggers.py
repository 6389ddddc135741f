"""The key `loggers` in the sweep of a script."""

import json
import shlex
import sys
from pathlib import Path

import pytest
from wandb_stand_in import HISTORY, SUMMARY, serving

from structlearn.hpc.config import yaml_io
from structlearn.hpc.script.protocol import ScriptLog, append_entries, begin_attempt
from structlearn.jobs.commands.submit import submit_sweep

SCRIPT = """
import structlearn

job = structlearn.job()
for epoch in (1, 2):
    job.log(step=10 * epoch, loss=1 / epoch)
    job.log(epoch=epoch, **{"val/acc": epoch / 4})
"""


@pytest.fixture
def sweep(tmp_path, monkeypatch, cold):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", cold["PYTHONPATH"])
    Path("script.py").write_text(SCRIPT)
    values = {"run_dir": "rates", "command": f"{shlex.quote(sys.executable)} script.py {{lr}}", "lr": 0.1}
    Path("sweep.yaml").write_text(yaml_io.dump_yaml(values | {"loggers": ["tensorboard", "wandb"]}))
    return Path("sweep.yaml")


@pytest.mark.slow
def test_what_a_script_logs_reaches_both_loggers(sweep, tmp_path, monkeypatch):
    pytest.importorskip("wandb")
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    with serving(tmp_path) as server:
        for name, value in server.env.items():
            monkeypatch.setenv(name, value)
        assert submit_sweep(sweep, [], "debug", dry_run=False, as_json=False) == 0
    (sent,), (folder,) = server.runs.values(), tmp_path.glob("rates/*/tensorboard")
    events = accumulator.EventAccumulator(str(folder), purge_orphaned_data=False).Reload()
    expected = {"epochs/val/acc": [(1, 0.25), (2, 0.5)], "steps/loss": [(10, 1.0), (20, 0.5)]}
    for tag, points in expected.items():
        assert [(each.step, each.value) for each in events.Scalars(tag)] == points
        assert [(row.get("epoch") or row["step"], row[tag]) for row in sent[HISTORY] if tag in row] == points
    assert "epochs/parameters" not in events.Tags()["scalars"]
    assert (sent["project"], json.loads(sent["config"])["lr"]["value"]) == ("rates", 0.1)
    assert sent[SUMMARY][-1]["result/val/acc"] == 0.5


def test_submit_names_a_missing_library_and_continues(sweep, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "wandb", None)
    assert submit_sweep(sweep, [], "local", dry_run=True, as_json=True) == 0
    out, err = capsys.readouterr()
    assert json.loads(out)["submitted"] == 1
    assert err.count("pip install 'structlearn[wandb]'") == 1


def test_an_attempt_starts_at_the_position_of_the_last_save(tmp_path):
    def row(**position):
        return {**position, "seconds": 1.0, "values": {"loss": 1.0}}

    (tmp_path / "config.yaml").touch()
    begin_attempt(tmp_path)
    append_entries(tmp_path, [row(epoch=1)])
    begin_attempt(tmp_path)
    log = ScriptLog(tmp_path)
    assert (log.position, log.saved_position) == ({"epoch": 0, "step": -1}, None)
    append_entries(tmp_path, [row(step=5), row(epoch=1), {"event": "saved"}, row(epoch=2, step=9)])
    log.update()
    assert (log.position, log.saved_position) == ({"epoch": 2, "step": 9}, {"epoch": 1, "step": 5})
    begin_attempt(tmp_path)
    assert ScriptLog(tmp_path).position == {"epoch": 1, "step": 5}
