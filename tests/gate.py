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
from concurrent.futures import ThreadPoolExecutor, as_completed
from functools import cache

AT_ONCE = 5
"""For two cores: SLURM tests mostly wait, ranks do at times, and the three steps of unit tests should end together."""
YIELDING = ("methods", "hpc", "others", "types")
"""They take what the others leave: ranks that are held up hold up those that wait for them."""
STATIC = ("lint", "imports", "types")
"""Steps that import none of the code."""
FIRST_IMPORT = threading.Lock()
SLOWEST = 20
DURATION = re.compile(r"^(\d+\.\d+)s (?:call|setup|teardown) +(\S.*)\n", re.MULTILINE)
STARTED: list[subprocess.Popen[str]] = []
HEADING = re.compile(r"^=+ slowest .*=\n", re.MULTILINE)


@cache
def compile_libraries() -> None:
    """Import torch once, or in a new environment all steps would compile it to bytecode at the same time."""
    line = [sys.executable, "-c", "import structlearn.hpc.run, torch._dynamo, pytest"]
    subprocess.run(line, capture_output=True, timeout=600, check=False)  # the tests report what is wrong


def run(step: str, warm: str) -> tuple[str, int, float, str]:
    """A step, what it returns, its seconds and what it says. Steps share the warm processes: see support/warm."""
    if step not in STATIC:
        with FIRST_IMPORT:
            compile_libraries()
    shown = f"{os.environ.get('PYTEST_ADDOPTS', '')} --durations={SLOWEST}"
    start = time.monotonic()
    with subprocess.Popen(
        [*(("nice", "-n", "10") if step in YIELDING else ()), "make", "--no-print-directory", step],
        env=os.environ | {"PYTEST_ADDOPTS": shown, "PYTEST_WARM": warm},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    ) as process:
        STARTED.append(process)
        said, _ = process.communicate()
    return step, process.returncode, time.monotonic() - start, said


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
            for future in as_completed([pool.submit(run, step, warm) for step in steps]):
                step, code, seconds, said = future.result()
                print(f"--- {step}\n{HEADING.sub('', DURATION.sub('', said))}", flush=True)
                tests += [(float(each), f"{test} ({step})") for each, test in DURATION.findall(said)]
                lines.append(f"{seconds:7.0f} s  {step}{' FAILED' if code else ''}")
                failed += [step] if code else []
        finally:
            pool.shutdown(cancel_futures=True)  # where the gate is ended, no other step is started
    print(f"--- the slowest {SLOWEST} tests")
    print("\n".join(f"{seconds:7.1f} s  {test}" for seconds, test in sorted(tests, reverse=True)[:SLOWEST]))
    print("\n".join(["--- steps, side by side", *lines, f"{time.monotonic() - start:7.0f} s  in all"]))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
