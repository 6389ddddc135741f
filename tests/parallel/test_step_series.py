"""The series by step on several ranks, which pause as often as they can for a logger."""

import numpy as np
import pytest

from structlearn.analysis import load
from tests.support.identical import differences

pytestmark = [pytest.mark.parallel, pytest.mark.slow]

HURRY = """
from structlearn.hpc.loop import live_record
from structlearn.hpc.reporting.loggers import RunLoggers

live_record.INTERVAL_S = 0.0
RunLoggers.start = lambda *_: None

class Rank:
    def on_train_start(self, context):
        self.rank = context.rank

    def metrics(self):
        return {"rank_mean": self.rank}
"""
RUN = ("--epochs=2", "--model.widths=[8]", "--record.every_steps=4", "--callbacks=[hurry:Rank]")
LIVE = "--loggers=[tensorboard]"


@pytest.fixture
def steps_of(train, tmp_path):
    (tmp_path / "hurry.py").write_text(HURRY)

    def run(name, *options, ranks=2):
        done = train(*RUN, f"--run_dir={name}", f"--ranks={ranks}", f"--data.batch_size={64 // ranks}", *options)
        assert done.returncode == 0, done.stderr
        return load(tmp_path / name).steps

    return run


def test_two_ranks_and_two_shards_have_the_series_of_one_rank(steps_of):
    columns, plain = ["step", "loss", "loss_max", "gradient_norm", "lr"], "--optimizer={name: sgd, clip_norm: null}"
    one = steps_of("one", plain, ranks=1)
    for shard in (1, 2):
        two = steps_of(f"two{shard}", plain, LIVE, "--exchange.name=sync", f"--compute.shard={shard}")
        np.testing.assert_allclose(two[columns], one[columns], rtol=1e-4, equal_nan=False)
        assert set(two["rank_mean"]) == {0.5}


def test_the_pauses_do_not_change_local_sgd(steps_of, tmp_path):
    options = ("--exchange={name: persyn, tau: 5}", "--optimizer.name=auto")
    steps_of("live", *options, LIVE)
    steps_of("plain", *options)
    assert differences(tmp_path / "live", tmp_path / "plain") == []


@pytest.mark.parametrize("exchange", ["{name: gossip}", "{name: downpour, tau: 2}"], ids=["gossip", "downpour"])
def test_asynchronous_ranks_fill_every_row(steps_of, exchange):
    steps = steps_of("run", f"--exchange={exchange}", LIVE)
    assert len(steps) >= 10
    assert (steps[["loss", "loss_max", "gradient_norm", "lr"]] > 0).all(axis=None)
