"""Gossip picks its peers at random, so two ranks may first talk while a link is down."""

import time

import pytest

from tests.hosts.lab import HOSTS, PATIENCE_S, Lab, missing
from tests.hosts.scenarios import OPEN_MPI, OUTAGE_S, mpiexec_python

RANK = """
import time
from pathlib import Path
import numpy as np
from structlearn.hpc.comm.connect import connect_ranks

comm = connect_ranks(600)
channel = comm.open_channel()
Path(f"ready-{comm.rank}").touch()
while not Path("send").exists():
    time.sleep(0.2)
others = [rank for rank in range(comm.size) if rank != comm.rank]
requests = [channel.send(np.zeros(8, np.uint8), rank) for rank in others]
requests += [channel.receive(np.zeros(8, np.uint8)) for _ in others]
for request in requests:
    while not request.done():
        time.sleep(0.02)
comm.barrier("end")
Path(f"received-{comm.rank}").touch()
"""


@pytest.mark.parallel
@pytest.mark.slow
@pytest.mark.skipif(not OPEN_MPI.exists(), reason="needs the Makefile's environment with Open MPI")
def test_a_first_message_outlasts_an_outage(tmp_path, cold):
    if reason := missing():
        pytest.skip(reason)
    (tmp_path / "rank.py").write_text(RANK)
    with Lab(tmp_path, cold) as lab:
        launcher = lab.start("h1", [*mpiexec_python(lab, "Open MPI", HOSTS, 2, tolerant=False), "rank.py"])
        lab.wait(lambda: len(list(tmp_path.glob("ready-*"))) == 6, "the ranks")
        lab.cut("h2")
        (tmp_path / "send").touch()
        time.sleep(OUTAGE_S)
        lab.reconnect("h2")
        launcher.wait(PATIENCE_S)
    assert len(list(tmp_path.glob("received-*"))) == 6
