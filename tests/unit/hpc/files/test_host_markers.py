"""Which host the markers name. tests/hosts has the launchers that kill the ranks."""

import json
import os
import signal
import socket
import subprocess
import sys

import pytest
from waiting import wait_until

from structlearn.hpc.files.heartbeat import heartbeat_path
from structlearn.hpc.files.host_markers import clear_host_markers, marked_hosts, marking_host
from structlearn.hpc.run_folder import CONFIG_FILE, HOST_MARKERS_DIR, STATUS_FILE
from structlearn.jobs.clusters.run_watcher import open_watcher

KILLED_RANK = """
import os, pathlib, signal, sys
from structlearn.hpc.files.host_markers import marked_hosts, marking_host
with marking_host(pathlib.Path(sys.argv[1])):
    assert marked_hosts(pathlib.Path(sys.argv[1]))
    os.killpg(0, signal.SIGKILL)
"""
LOST = "host b.site is lost: all processes of the run have ended there"
UNKNOWN = "the ranks on a.site, b.site ended without a message; see the output of their launcher or job"


def test_a_rank_that_is_killed_with_its_process_group_leaves_no_marker(tmp_path):
    command, environment = [sys.executable, "-c", KILLED_RANK, tmp_path], {"PATH": os.environ["PATH"]}
    done = subprocess.run(command, env=environment, start_new_session=True, check=False, timeout=120)
    assert done.returncode == -signal.SIGKILL
    wait_until(lambda: not marked_hosts(tmp_path))


def test_only_a_rank_outside_a_job_has_a_marker(tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "12")
    with marking_host(tmp_path):
        assert not marked_hosts(tmp_path)
    monkeypatch.delenv("SLURM_JOB_ID")
    with marking_host(tmp_path):
        assert marked_hosts(tmp_path) == {socket.gethostname()}
    assert not marked_hosts(tmp_path)


@pytest.mark.parametrize(
    ("state", "hosts", "marked", "error"),
    [
        ("running", "ab", "b", LOST),
        ("running", "ab", "", UNKNOWN),
        ("running", "ab", "ab", UNKNOWN),
        ("running", "aa", "", ""),
        ("stopped", "a", "b", LOST),
        ("stopped", "ab", "", ""),
    ],
)
def test_the_status_names_a_host_only_if_another_has_removed_its_markers(tmp_path, state, hosts, marked, error):
    (tmp_path / HOST_MARKERS_DIR).mkdir(parents=True)
    (tmp_path / CONFIG_FILE).touch()
    (tmp_path / STATUS_FILE).write_text(json.dumps({"state": state, "heartbeat": 0}))
    for rank, host in enumerate(hosts):
        heartbeat_path(tmp_path, rank).write_text(json.dumps({"host": f"{host}.site", "heartbeat": 0}))
    for host in marked:
        (tmp_path / HOST_MARKERS_DIR / f"{host}.site.77").touch()
    assert open_watcher(tmp_path).poll().states[0].error == error
    clear_host_markers(tmp_path)
    assert "is lost" not in open_watcher(tmp_path).poll().states[0].error
