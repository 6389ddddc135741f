"""The thread level that ranks ask of MPI, and exchanges under a library that only the main thread may call."""

import pytest

pytestmark = pytest.mark.parallel
FUNNELED = {"MPI4PY_RC_THREAD_LEVEL": "funneled"}
RUN = ("--ranks", "2", "--epochs", "1", "--data.train_size", "200", "--progress", "none")


@pytest.mark.parametrize(
    "exchange", [("gossip", "--exchange.rho", "0.5"), ("downpour", "--exchange.tau", "2")], ids=lambda each: each[0]
)
def test_the_advice_of_the_refusal_works(exchange, train):
    refused = train(*RUN, "--exchange.name", *exchange, env=FUNNELED)
    assert refused.returncode == 2
    assert "use exchange.progress: inline" in refused.stderr
    done = train(*RUN, "--exchange.name", *exchange, "--exchange.progress", "inline", env=FUNNELED)
    assert done.returncode == 0, done.stderr


MODEL = """
import sys, torch, helper
def build(input_shape, outputs):
    MPI = sys.modules["mpi4py.MPI"]
    assert MPI.Query_thread() == MPI.THREAD_{level}
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, outputs))
"""


@pytest.mark.parametrize(
    ("helper", "env", "level"),
    [
        pytest.param("", {}, "SERIALIZED", id="default"),
        pytest.param("from mpi4py import MPI", {}, "MULTIPLE", id="code"),
        pytest.param("", {"MPI4PY_RC_THREAD_LEVEL": "multiple"}, "MULTIPLE", id="setting"),
    ],
)
def test_ranks_ask_for_concurrent_calls_only_for_the_user(helper, env, level, train, tmp_path):
    (tmp_path / "helper.py").write_text(helper)
    (tmp_path / "level.py").write_text(MODEL.format(level=level))
    done = train(*RUN, "--exchange.name", "gossip", "--model.name", "level:build", env=env)
    assert done.returncode == 0, done.stderr
