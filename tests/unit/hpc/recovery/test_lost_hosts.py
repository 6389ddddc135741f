"""What a rank does about a silent host, on a stand-in for its links. ``tests/hosts`` cuts real ones."""

from queue import Queue
from unittest.mock import Mock

import pytest

from structlearn.hpc.recovery import lost_hosts
from structlearn.hpc.runtime.errors import HostLostError


@pytest.fixture
def watch(monkeypatch, tmp_path):
    """Start a rank's watch, and return it with a queue of the ranks that it excludes and the error that it raises."""
    events, started = Queue(), []
    for name in ("SETTLE_S", "HEAD_START_S", "_POLL_S"):
        monkeypatch.setattr(lost_hosts, name, 0.001)
    monkeypatch.setattr(lost_hosts, "atexit", Mock())
    monkeypatch.setattr(lost_hosts, "exclude_ranks", lambda _, ranks: events.put(ranks))

    def start(hosts, silent, hidden=(), rank=0):
        links = Mock(silent=set(silent), ended=set(), connect=lambda: list(hidden))
        monkeypatch.setattr(lost_hosts, "HostLinks", lambda *_: links)
        comm = Mock(rank=rank, mark_failed=lambda _: False)
        started.append(lost_hosts.HostWatch(tmp_path, comm, list(hosts), 60, events.put))
        return started[0], events

    yield start
    started[0].close()
    started[0]._thread.join(60)


def test_the_ranks_of_a_silent_host_are_excluded_before_the_run_ends_with_its_name(watch):
    _, events = watch("aabbc", silent="b")
    assert events.get(timeout=60) == [2, 3]
    error = events.get(timeout=60)
    assert isinstance(error, HostLostError)
    assert "host b is lost" in str(error)


def test_nothing_is_given_up_while_all_hosts_answer(watch):
    host_watch, events = watch("ab", silent="")
    polls = Queue()
    host_watch._links.poll = lambda: polls.put(None)
    for _ in range(4):
        polls.get(timeout=60)
    assert events.empty()


@pytest.mark.parametrize(
    ("age_s", "state", "has_ended"), [(0, "done", True), (0, "running", False), (9, "done", False)]
)
def test_only_a_status_of_this_attempt_says_that_the_run_has_ended(watch, monkeypatch, age_s, state, has_ended):
    host_watch, _ = watch("ab", silent="")
    monkeypatch.setattr(lost_hosts, "read_status", lambda _: {"heartbeat": host_watch._began - age_s, "state": state})
    assert host_watch._has_run_ended() is has_ended


@pytest.mark.parametrize(("first", "second"), [([1, 2, 3], [0]), ([0, 3], [1, 2]), ([0, 1, 2], [3])])
def test_after_a_split_the_larger_side_acts_first_or_else_that_with_the_lowest_rank(watch, first, second):
    host_watch, _ = watch("abcd", silent="")
    assert host_watch._goes_first(lost=second)
    assert not host_watch._goes_first(lost=first)


@pytest.mark.parametrize(("rank", "hidden", "notices"), [(0, ["node7"], 1), (1, ["node7"], 0), (0, [], 0)])
def test_the_first_rank_names_a_host_that_it_cannot_connect_to(watch, capsys, rank, hidden, notices):
    host_watch, _ = watch(["node6", "node6", "node7"], silent=(), hidden=hidden, rank=rank)
    host_watch.close()
    host_watch._thread.join(60)
    lines = capsys.readouterr().err.splitlines()
    assert ["node7" in line for line in lines] == [True] * notices
