"""What a run prints at its start and its end."""

import json
import re

from typer.testing import CliRunner

from structlearn.jobs.cli import app


def test_a_run_of_steps_is_shown_in_steps(train, tmp_path):
    line = ["--run_dir", str(tmp_path / "run"), "--steps", "30", "--model.widths", "[8]", "--json"]
    first, again = train(*line), train(*line)
    assert re.search(r"1 rank on \w+\noptimizer: sgd\n", first.stderr)
    for done in (first, again):
        assert re.search(r"trained +30 steps in", done.stderr)
        assert not re.search(r"epoch| 0 s", done.stderr)
    assert json.loads(first.stdout) == json.loads(again.stdout)
    status = CliRunner().invoke(app, ["status", str(tmp_path / "run")]).output
    assert "30/30" in status
    assert "epoch" not in status
