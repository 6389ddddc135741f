"""Run steps of the Makefile side by side; then say how long each took, and which tests were the slowest.

python tests/gate.py lint types methods ...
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
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from functools import cache
from pathlib import Path

AT_ONCE = 5
"""For two cores: SLURM tests mostly wait, ranks do at times, and the three steps of unit tests should end together."""
YIELDING = ("methods", "hpc", "others", "types", "docs")
"""They take what the others leave: ranks that are held up hold up those that wait for them."""
SHARED = ("ranks", "methods", "hpc", "others", "device")
"""When only one of them still runs, it is started once more, and both processes share its files: see conftest.py."""
STATIC = ("lint", "imports", "types")
"""Steps that import none of the code."""
FIRST_IMPORT = threading.Lock()
SLOWEST = 20
TAIL = 15
"""Lines of each failed step that are repeated at the end, where a shortened log keeps them."""
DURATION = re.compile(r"^(\d+\.\d+)s (?:call|setup|teardown) +(\S.*)\n", re.MULTILINE)
Result = tuple[str, int, float, str]
STARTED: list[subprocess.Popen[str]] = []
HEADING = re.compile(r"^=+ slowest .*=\n", re.MULTILINE)


@cache
def compile_libraries() -> None:
    """Import torch once, or in a new environment all steps would compile it to bytecode at the same time."""
    line = [sys.executable, "-c", "import structlearn.hpc.run, torch._dynamo, pytest"]
    subprocess.run(line, capture_output=True, timeout=600, check=False)  # the tests report what is wrong


def run(step: str, warm: str, *, second: bool = False) -> Result:
    """A step, what it returns, its seconds and what it says. Steps share the warm processes: see support/warm."""
    if step not in STATIC:
        with FIRST_IMPORT:
            compile_libraries()
    shown = f"{os.environ.get('PYTEST_ADDOPTS', '')} --durations={SLOWEST}"
    sharing = {"PYTEST_SHARING": f"{step} {-1 if second else 1}"} if step in SHARED else {}
    start = time.monotonic()
    with subprocess.Popen(
        [*(("nice", "-n", "10") if step in YIELDING else ()), "make", "--no-print-directory", step],
        env=os.environ | {"PYTEST_ADDOPTS": shown, "PYTEST_WARM": warm} | sharing,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    ) as process:
        STARTED.append(process)
        said, _ = process.communicate()
    return f"{step}, second process" if second else step, process.returncode, time.monotonic() - start, said


def results(pool: ThreadPoolExecutor, steps: list[str], warm: str) -> Iterator[Result]:
    """Start the steps, and yield each when it ends. The last one gets a second process, or a core would be idle."""
    running = {pool.submit(run, step, warm): step for step in steps}
    while running:
        for future in wait(running, return_when=FIRST_COMPLETED).done:
            del running[future]
            yield future.result()
        if len(running) == 1 and (last := next(iter(running.values()))) in SHARED and last in steps:
            running[pool.submit(run, last, warm, second=True)] = last
            steps = [step for step in steps if step != last]


def cold_starts(warm: str) -> Counter[str]:
    """Count the processes that could not be forked, by the variables or modules that prevented it."""
    logs = "".join(log.read_text(errors="replace") for log in Path(warm).glob("*.log"))
    return Counter(re.findall(r"cold start: (.*)", logs))


def end(number: int, _: object) -> None:
    """End the steps as well: Ctrl-C reaches them by itself, this does not."""
    for process in STARTED:
        process.terminate()
    sys.exit(128 + number)


def main(steps: list[str]) -> int:
    """All steps are run, whatever one of them finds."""
    signal.signal(signal.SIGTERM, end)
    start, tests, lines, failed = time.monotonic(), [], [], []
    folder = tempfile.TemporaryDirectory(prefix=f"warm-{os.getpid()}-", ignore_cleanup_errors=True)
    with folder as warm, ThreadPoolExecutor(AT_ONCE) as pool:
        try:
            for step, code, seconds, said in results(pool, steps, warm):
                shown = HEADING.sub("", DURATION.sub("", said))
                print(f"--- {step}\n{said}", flush=True)
                tests += [(float(each), f"{test} ({step})") for each, test in DURATION.findall(said)]
                lines.append(f"{seconds:7.0f} s  {step}{' FAILED' if code else ''}")
                if code:
                    failed.append("\n".join([f"--- the end of {step}, which failed", *shown.splitlines()[-TAIL:]]))
        finally:
            pool.shutdown(cancel_futures=True)  # where the gate is ended, no other step is started
        for reason, count in cold_starts(warm).most_common():
            print(f"--- {count} cold start(s) because of {reason}")
    print(f"--- the slowest {SLOWEST} tests")
    print("\n".join(f"{seconds:7.1f} s  {test}" for seconds, test in sorted(tests, reverse=True)[:SLOWEST]))
    print("\n".join([*failed, "--- steps, side by side", *lines, f"{time.monotonic() - start:7.0f} s  in all"]))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
