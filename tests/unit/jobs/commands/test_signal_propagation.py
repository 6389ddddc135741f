"""``structlearn signal``."""

import json
import subprocess
import sys

import pytest

DEEP = f"run_dir: run\nmodel: {{activation: tanh, widths: {[64] * 50}}}\n"


@pytest.fixture
def signal(environment, tmp_path):
    def run(*words):
        line = [sys.executable, "-m", "structlearn.jobs", "signal", *words]
        return subprocess.run(line, env=environment, cwd=tmp_path, capture_output=True, text=True, check=False)

    return run


def test_it_warns_and_draws_and_writes_nothing_else(signal, tmp_path):
    (tmp_path / "deep.yaml").write_text(DEEP)
    done = signal("deep.yaml")
    assert (done.returncode, done.stderr) == (0, "")
    assert "warning: gradients explode" in done.stdout
    assert sorted(path.name for path in tmp_path.iterdir()) == ["deep.yaml", "signal.png"]
    assert (tmp_path / "signal.png").read_bytes().startswith(b"\x89PNG")


def test_it_takes_the_file_of_a_sweep_and_keys_and_answers_in_json(signal, tmp_path):
    (tmp_path / "deep.yaml").write_text(DEEP + "sweep: {seeds: 500}\noptimizer: {name: alrao}\n")
    done = signal("deep.yaml", "--model.initialisation", "edge", "--json", "--out", "a/b.pdf")
    assert "the values under sweep are ignored" in done.stderr
    found = json.loads(done.stdout)
    assert (len(found["layers"]), found["warnings"], found["figure"]) == (51, [], "a/b.pdf")
    assert (tmp_path / "a" / "b.pdf").read_bytes().startswith(b"%PDF")


def test_it_measures_the_pruned_network(signal):
    done = signal("--model.widths", str([64] * 12), "--sparsity", "{name: random, share: 0.7, rescale: false}")
    assert "warning: values vanish" in done.stdout
    assert "rescale the weights that are kept" in done.stdout


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["--out", "a.txt"], "ends in .png or .pdf"),
        (["missing.yaml"], "cannot be read"),
        (["--model.residual_scale", "stable"], "mlp has no residual blocks"),
    ],
)
def test_bad_input_is_one_message(words, told, signal, tmp_path):
    done = signal(*words)
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (2, "", 1)
    assert told in done.stderr
    assert not list(tmp_path.iterdir())
