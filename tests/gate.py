"""Run targets of the Makefile side by side; then report their times, the slowest tests and all failures.

    python tests/gate.py "lint types" ranks "hpc methods"

The targets within an argument run one after the other, also after a failure. pytest-xdist distributes their tests.
"""

import os
import re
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

YIELDING = ("methods", "hpc", "others", "types", "docs")
"""They take what the others leave: ranks that are held up hold up those that wait for them."""
YIELDING_TIMEOUT_S = 1200
"""The limit for one of their tests, which takes up to ten times as long beside the ranks as alone."""
STATIC = ("lint", "imports", "types")
"""Steps that import none of the code."""
SLOWEST = 20
TAIL = 15
"""Lines of each failed step that are repeated at the end, where a shortened log keeps them."""
DURATION = re.compile(r"^(\d+\.\d+)s (?:call|setup|teardown) +(\S.*)\n", re.MULTILINE)
FAILED_TEST = re.compile(r"^(?:FAILED|ERROR) \S.*", re.MULTILINE)
FIRST_IMPORT = threading.Lock()
STOPPED = threading.Event()
STARTED: list[subprocess.Popen[str]] = []


class Result(NamedTuple):
    step: str
    failed: bool
    seconds: float
    output: str


@cache
def compile_libraries() -> None:
    """Import torch once, or in a new environment all steps would compile it to bytecode at the same time."""
    line = [sys.executable, "-c", "import structlearn.hpc.run, torch._dynamo, pytest"]
    subprocess.run(line, capture_output=True, timeout=600, check=False)  # the tests report what is wrong


def run_step(step: str, warm: str) -> Result:
    """Make a target, and print its output in one piece. Steps share the warm processes: see support/warm."""
    options = f"{os.environ.get('PYTEST_ADDOPTS', '')} --durations={SLOWEST}"
    if step in YIELDING:
        options += f" --timeout={YIELDING_TIMEOUT_S}"
    start = time.monotonic()
    with subprocess.Popen(
        [*(("nice", "-n", "10") if step in YIELDING else ()), "make", "--no-print-directory", step],
        env=os.environ | {"PYTEST_ADDOPTS": options, "PYTEST_WARM": warm},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    ) as process:
        STARTED.append(process)
        output, _ = process.communicate()
    print(f"--- {step}\n{output}", flush=True)
    return Result(step, process.returncode != 0, time.monotonic() - start, output)


def run_in_order(steps: str, warm: str) -> list[Result]:
    results = []
    for step in steps.split():
        if step not in STATIC:
            with FIRST_IMPORT:
                compile_libraries()
        if STOPPED.is_set():
            break
        results.append(run_step(step, warm))
    return results


def cold_starts(warm: str) -> Counter[str]:
    """Count the processes that could not be forked, by the variables or modules that prevented it."""
    logs = "".join(log.read_text(errors="replace") for log in Path(warm).glob("*.log"))
    return Counter(re.findall(r"cold start: (.*)", logs))


def print_summary(results: list[Result]) -> None:
    durations = [
        (float(seconds), test, result.step) for result in results for seconds, test in DURATION.findall(result.output)
    ]
    print(f"--- the slowest {SLOWEST} tests")
    for seconds, test, step in sorted(durations, reverse=True)[:SLOWEST]:
        print(f"{seconds:7.1f} s  {test} ({step})")
    for result in results:
        if result.failed:
            tail = DURATION.sub("", result.output).splitlines()[-TAIL:]
            earlier = [line for line in FAILED_TEST.findall(result.output) if line not in tail]
            print(f"--- {result.step} failed", *earlier, *tail, sep="\n")
    print("--- steps")
    for result in results:
        print(f"{result.seconds:7.0f} s  {result.step}{' FAILED' if result.failed else ''}")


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
        results = list(chain.from_iterable(pool.map(partial(run_in_order, warm=warm), sequences)))
        for reason, count in cold_starts(warm).most_common():
            print(f"--- {count} cold start(s) because of {reason}")
    print_summary(results)
    print(f"{time.monotonic() - start:7.0f} s  in all")
    return 1 if any(result.failed for result in results) else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
