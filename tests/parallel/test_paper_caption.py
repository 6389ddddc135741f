"""A paper's table says which exchange has really run."""

import subprocess
import sys

import pytest

SWEEP = """
run_dir: runs
epochs: 1
data: {name: digits, batch_size: 32}
optimizer: {name: sgd, lr: 0.05}
compute: {share_devices: true}
sweep:
  variants:
    Local SGD: {exchange: {name: local_sgd, tau: 8, compress: none}}
    Gossip: {exchange: {name: gossip, rho: 0.125, compress: none}, resources.ranks: 2}
"""


@pytest.mark.slow
def test_the_appendix_names_each_exchange_and_one_that_lacked_ranks(tmp_path, environment):
    def run(*arguments):
        line = [sys.executable, "-m", "structlearn.jobs", *arguments]
        return subprocess.check_output(line, cwd=tmp_path, env=environment, stderr=subprocess.STDOUT, text=True)

    (tmp_path / "sweep.yaml").write_text(SWEEP)
    assert run("submit", "sweep.yaml", "--cluster", "debug").count("local_sgd needs several ranks") == 1
    logs = "".join(log.read_text() for log in tmp_path.glob("runs/*/logs/output.log"))
    assert "exchange: gossip in 12.5 % of steps, uncompressed" in logs
    assert "Local SGD (1 run): exchange: local_sgd needs several ranks" in run("paper", "runs")
    table = (tmp_path / "paper" / "table.tex").read_text()
    assert "Gossip & 2 &" in table
    appendix = (tmp_path / "paper" / "appendix.tex").read_text()
    assert r"gossip in 12.5 \% of steps, uncompressed" in appendix
    assert "local SGD on one rank" in appendix
