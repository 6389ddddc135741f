"""What a rank says of a host that it gives up. tests/hosts has the real faults."""

import json
import socket
import time
from types import SimpleNamespace

import pytest

from structlearn.hpc.files.heartbeat import heartbeat_path
from structlearn.hpc.recovery.lost_hosts import HostWatch


@pytest.mark.parametrize(
    ("remaining", "silent", "writes", "message"),
    [
        ("a", {"b"}, False, "host b is lost: it has not answered a for 600 s"),
        ("ac", {"b"}, True, "host b is lost: it has not answered a for 600 s"),
        ("a", {"b"}, True, "hosts a and b both run, but have had no link for 600 s"),
        ("ac", set(), True, "all ranks on host b have ended"),
    ],
)
def test_a_host_that_may_be_healthy_is_not_called_lost(tmp_path, monkeypatch, remaining, silent, writes, message):
    monkeypatch.setattr(socket, "gethostname", lambda: "a")
    heartbeat_path(tmp_path, 1).parent.mkdir()
    heartbeat_path(tmp_path, 1).write_text(json.dumps({"host": "b", "heartbeat": time.time() if writes else 0}))
    links = SimpleNamespace(silent=silent, ended={"b"} - silent)
    watch = SimpleNamespace(_run_dir=tmp_path, _links=links, _remaining=dict(enumerate(remaining)), _silence_s=600)
    assert HostWatch._describe(watch, {"b"}) == message
