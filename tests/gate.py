"""Run targets of the Makefile side by side; then report the costliest tests, all failures, and one line of totals.

    python tests/gate.py "lint types" ranks unit

The targets within an argument run one after the other, also after a failure. pytest-xdist distributes their tests.
What each case has cost is logged in ``build/costs/STEP``, or under the folder that ``PYTEST_COSTS`` names.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from support.warm.cost_log import forked_seconds, read_cases

YIELDING = ("unit", "types", "docs")
"""They run with a lower priority, since ranks that are held up hold up those that wait for them."""
YIELDING_TIMEOUT_S = 1200
"""The limit for one of their tests, which takes several times as long beside the ranks as alone."""
STATIC = ("lint", "imports", "types")
"""Steps that import none of the code."""
COSTLIEST = 10
TAIL = 15
"""Lines of each failed step that are repeated at the end, where a shortened log keeps them."""
FAILED_TEST = re.compile(r"^(?:FAILED|ERROR) \S.*", re.MULTILINE)
COSTS = Path(os.environ.get("PYTEST_COSTS", "build/costs")).absolute()
FIRST_IMPORT = threading.Lock()
STOPPED = threading.Event()
STARTED: list[subprocess.Popen[str]] = []


class Result(NamedTuple):
    step: str
    failed: bool
    seconds: float
    output: str
    cases: list[dict]


@cache
def compile_libraries() -> None:
    """Import torch once, or in a new environment all steps would compile it to bytecode at the same time."""
    line = [sys.executable, "-c", "import structlearn.hpc.run, torch._dynamo, pytest"]
    subprocess.run(line, capture_output=True, timeout=600, check=False)  # the tests report what is wrong


def run_step(step: str, warm: str, alone: bool) -> Result:
    """Make a target. Unless it runs alone, print its output in one piece. Steps share the parents of support/warm."""
    shutil.rmtree(COSTS / step, ignore_errors=True)
    options = os.environ.get("PYTEST_ADDOPTS", "")
    if step in YIELDING:
        options += f" --timeout={YIELDING_TIMEOUT_S}"
    start = time.monotonic()
    with subprocess.Popen(
        [*(("nice", "-n", "3") if step in YIELDING else ()), "make", "--no-print-directory", step],
        env=os.environ | {"PYTEST_ADDOPTS": options, "PYTEST_WARM": warm, "PYTEST_COSTS": str(COSTS / step)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    ) as process:
        STARTED.append(process)
        output = ""
        for line in process.stdout:
            output += line
            if alone:
                print(line, end="", flush=True)
    if not alone:
        print(f"--- {step}\n{output}", flush=True)
    return Result(step, process.returncode != 0, time.monotonic() - start, output, read_cases(COSTS / step))


def run_in_order(steps: str, warm: str, alone: bool) -> list[Result]:
    results = []
    for step in steps.split():
        if step not in STATIC:
            with FIRST_IMPORT:
                compile_libraries()
        if STOPPED.is_set():
            break
        results.append(run_step(step, warm, alone))
    return results


def cold_starts(warm: str) -> Counter[str]:
    """Count the processes that could not be forked, by the variables or modules that prevented it."""
    logs = "".join(log.read_text(errors="replace") for log in Path(warm).glob("*.log"))
    return Counter(re.findall(r"cold start: (.*)", logs))


def print_summary(results: list[Result]) -> None:
    costs = [(case["seconds"], case["case"], result.step) for result in results for case in result.cases]
    print("--- the costliest tests, in CPU time")
    for seconds, test, step in sorted(costs, reverse=True)[:COSTLIEST]:
        print(f"{seconds:7.1f} s  {test} ({step})")
    for result in results:
        if result.failed:
            tail = result.output.splitlines()[-TAIL:]
            earlier = [line for line in FAILED_TEST.findall(result.output) if line not in tail]
            print(f"--- {result.step} failed", *earlier, *tail, sep="\n")
    print("--- steps")
    for result in results:
        print(f"{result.seconds:7.0f} s  {result.step}{' FAILED' if result.failed else ''}")


def totals(results: list[Result], seconds: float) -> str:
    """The outcome, the numbers of tests, and the time. Forked processes are not our children, so they log theirs."""
    outcomes = Counter(case["outcome"] for result in results for case in result.cases)
    counts = ", ".join(f"{outcomes[outcome]:,} {outcome}" for outcome in ("passed", "failed", "skipped"))
    cpu_seconds = sum(os.times()[:4]) + sum(forked_seconds(COSTS / result.step) for result in results)
    failed = [result.step for result in results if result.failed]
    verdict = f"FAILED ({', '.join(failed)})" if failed else "OK"
    return f"{verdict}: {counts}, in {seconds / 60:.1f} minutes and {cpu_seconds:,.0f} CPU-seconds"


def stop(number: int, _: object) -> None:
    """Start no further step, and end those that run. Ctrl-C reaches them by itself."""
    STOPPED.set()
    if number != signal.SIGINT:
        for process in STARTED:
            process.terminate()
    sys.exit(128 + number)


def main(sequences: list[str]) -> int:
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop)
    start = time.monotonic()
    folder = tempfile.TemporaryDirectory(prefix=f"warm-{os.getpid()}-", ignore_cleanup_errors=True)
    with folder as warm, ThreadPoolExecutor(len(sequences)) as pool:
        run = partial(run_in_order, warm=warm, alone=len(sequences) == 1)
        results = list(chain.from_iterable(pool.map(run, sequences)))
        for reason, count in cold_starts(warm).most_common():
            print(f"--- {count} cold start(s) because of {reason}")
    print_summary(results)
    print(totals(results, time.monotonic() - start))
    return 1 if any(result.failed for result in results) else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
