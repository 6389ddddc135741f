"""Log what each test case costs, if ``PYTEST_COSTS`` names a folder. ``tests/gate.py`` sets it.

A case's CPU time includes its subprocesses, also those that ``tests/support/warm`` forks for it. The time of a fixture
that cases share is logged apart. With ``PYTEST_LINES=1``, the source lines that each case runs are recorded too.
"""

import json
import os
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.warm.cost_log import CASES_SUFFIX, FORKED_SUFFIX, LOG_VARIABLE, RUNNING_SUFFIX, line_recorder


def pytest_configure(config):
    is_controller = getattr(config.option, "numprocesses", None) and not hasattr(config, "workerinput")
    is_started_by_a_test = LOG_VARIABLE in os.environ
    if "PYTEST_COSTS" in os.environ and not is_controller and not is_started_by_a_test:
        config.pluginmanager.register(CostLogger(Path(os.environ["PYTEST_COSTS"]) / str(os.getpid())))


class CostLogger:
    """Writes one line of JSON for each case that this process runs."""

    def __init__(self, log):
        log.parent.mkdir(parents=True, exist_ok=True)
        os.environ[LOG_VARIABLE] = str(log)
        self._log = log
        self._forked_log = log.with_suffix(FORKED_SUFFIX).open("a+")
        self._forked_seconds = 0.0
        self._fixtures = {}
        self._outcome = ""
        self._lines = line_recorder()

    def _seconds(self):
        """The CPU time of this process and of its subprocesses that have ended, except that of shared fixtures."""
        self._forked_seconds += sum(map(float, self._forked_log))
        times = os.times()
        total = time.process_time() + times.children_user + times.children_system + self._forked_seconds
        return total - sum(self._fixtures.values())

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        if fixturedef.scope == "function":
            return (yield)
        start = self._seconds()
        try:
            return (yield)
        finally:
            name = fixturedef.argname
            self._fixtures[name] = self._fixtures.get(name, 0) + self._seconds() - start

    def pytest_runtest_logreport(self, report):
        if not report.passed:
            self._outcome = report.outcome

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        self._fixtures, self._outcome = {}, "passed"
        start, started_at = self._seconds(), time.monotonic()
        with self._recording_lines(item):
            result = yield
        entry = {
            "case": item.nodeid,
            "outcome": self._outcome,
            "seconds": self._seconds() - start,
            "wall_seconds": time.monotonic() - started_at,
            "fixtures_used": item.fixturenames,
            "fixture_seconds": self._fixtures,
        }
        with self._log.with_suffix(CASES_SUFFIX).open("a") as file:
            print(json.dumps(entry), file=file)
        return result

    @contextmanager
    def _recording_lines(self, item):
        """Recording makes a case half as costly again, so it leaves out the slow ones."""
        if self._lines is None or item.get_closest_marker("slow"):
            yield
            return
        running = self._log.with_suffix(RUNNING_SUFFIX)
        running.write_text(item.nodeid)
        with self._lines.collect():
            self._lines.switch_context(item.nodeid)
            yield
        running.unlink()

    def pytest_unconfigure(self):
        self._forked_log.close()
        if self._lines:
            self._lines.save()
