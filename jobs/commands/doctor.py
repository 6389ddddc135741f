"""``structlearn doctor``: run all checks of this machine in parallel, and print the findings."""

import json
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict
from typing import Final

from rich.console import Console
from rich.table import Table
from rich.text import Text

from structlearn.jobs.doctor import machine_checks, slurm_checks
from structlearn.jobs.doctor.machine_checks import Finding
from structlearn.jobs.doctor.slurm_test_job import run_test_job
from structlearn.jobs.sweep.file.resources import Resources

CHECKS: Final[dict[str, Callable[[], Iterator[Finding]]]] = {**machine_checks.CHECKS, "slurm": slurm_checks.check_slurm}
DEADLINE_S: Final = 100.0
"""Timeout for all checks together; each subprocess has its own shorter timeout."""


def run_doctor(*, as_json: bool, job: Resources | None = None, wait_s: float = 0.0) -> int:
    """Check this machine and print the findings.

    Args:
        as_json: print one JSON object instead of a table.
        job: also run a SLURM test job with these resources; None: no test job.
        wait_s: how long to wait for the test job.

    Returns:
        The exit code: 0 if one rank can train here and the test job, if any, worked; otherwise 1.
    """
    findings = run_checks()
    works = any(found.what == "training" and found.status == "ok" for found in findings)
    if not as_json:
        _print_findings(findings)
        _print_conclusion("One rank can train here." if works else "Training does not work here: see the advice above.")
    if job:
        preset = [Finding("site preset", "ok", job.site)] if job.site else []
        tried = preset + run_test_job(job, wait_s)
        bad = any(found.status == "fail" for found in tried)
        works = (works or job.python is not None) and not bad  # ranks with their own Python need no torch here
        findings += tried
        if not as_json:
            _print_findings(tried)
            _print_conclusion("The test job has failed: see the advice above." if bad else "The test job worked.")
    if as_json:
        print(json.dumps({"works": works, "checks": [asdict(found) for found in findings]}))  # noqa: T201 - the output
    return 0 if works else 1


def run_checks() -> list[Finding]:
    """Run all checks in parallel; return their findings in the order of the table. A check that hangs is reported."""
    results: dict[str, list[Finding]] = {}

    def run_check(what: str, check: Callable[[], Iterator[Finding]]) -> None:
        try:
            results[what] = list(check())
        except Exception as error:  # noqa: BLE001 - the other checks are still worth reading
            results[what] = [Finding(what, "fail", f"the check itself failed: {type(error).__name__}: {error}")]

    # Daemon threads: one that hangs on a dead file server must not keep the program from exiting.
    threads = [threading.Thread(target=run_check, args=pair, daemon=True) for pair in CHECKS.items()]
    until = time.monotonic() + DEADLINE_S
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, until - time.monotonic()))
    silent = f"no response within {DEADLINE_S:g} s"
    return [
        found
        for what in CHECKS
        for found in results.get(what, [Finding(what, "fail", silent, "look for a disk or server that hangs")])
    ]


def _print_findings(findings: list[Finding]) -> None:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for title in ("check", "", "finding", "what to do"):
        table.add_column(title, overflow="fold")
    styles = {"ok": "green", "warn": "yellow", "fail": "bold red"}
    for found in findings:
        table.add_row(found.what, Text(found.status, styles[found.status]), Text(found.finding), Text(found.remedy))
    _make_console().print(table)


def _print_conclusion(text: str) -> None:
    _make_console().print(f"\n{text}")


def _make_console() -> Console:
    return Console(width=None if sys.stdout.isatty() else 120, highlight=False)
