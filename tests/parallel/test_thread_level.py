"""Asynchronous exchanges under an MPI library that only the main thread may call."""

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
