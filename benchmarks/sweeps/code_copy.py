"""What the copy of the code costs a run in a project of 5,000 files.

    python -m benchmarks.sweeps.code_copy [--rounds 5]

A shell script starts a Python that imports 20 modules. A run's cost is the CPU time of the comparisons at its start
and its end, and of that script with the overlay, less that of the script alone. The files have 4 kB each, in 50 folders
of a local disk. "Touched" gives every file a new time, as a copy of the project does, so that all are read.
"""

import contextlib
import multiprocessing
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from benchmarks.measure import format_median, interleave, make_parser, publish_table
from structlearn.hpc.code_copy.current_code import CurrentCode
from structlearn.hpc.code_copy.run_code import prepare_attempt, update_run_code
from structlearn.hpc.code_copy.snapshot import CodeStore
from structlearn.jobs.scripts.launch_file import ScriptLaunch
from structlearn.jobs.scripts.script_code import ScriptCode, script_names

FILES = 5000
RUN_DIR = Path("runs/0123456789ab")


def cpu_seconds(work: Callable[[], object]) -> float:
    """Return the CPU time of a call, with that of its child processes."""

    def used() -> float:
        return sum(sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))

    before = used()
    work()
    return used() - before


def write_project() -> None:
    for index in range(FILES):
        file = Path(f"part{index % 50}", f"module{index}.py")
        file.parent.mkdir(exist_ok=True)
        file.write_text("".join(f"value_{line} = {index}  # one of the settings\n" for line in range(100)))
    Path("train.py").write_text("".join(f"import part{index}.module{index}\n" for index in range(20)))
    Path("run.sh").write_text(f"{sys.executable} train.py\n")


def submit(launch: ScriptLaunch) -> None:
    code, store = CurrentCode(script_names(launch, RUN_DIR.name), Path.cwd(), copy=True), CodeStore(RUN_DIR.parent)
    store.assign(store.save(code.snapshot, code.contents), [RUN_DIR.name])
    (RUN_DIR / "logs").mkdir(parents=True)


def attempt(launch: ScriptLaunch) -> None:
    os.environ.update(prepare_attempt(RUN_DIR))
    code = ScriptCode(RUN_DIR, launch)
    code.begin()
    started, env = code.apply(os.environ)
    subprocess.run(started.words, env=env, check=True, timeout=600)
    record = update_run_code(RUN_DIR, has_ended=True)
    assert record is not None
    assert (len(record.files), record.messages) == (22, [])


def attempt_in_new_process(launch: ScriptLaunch) -> None:
    """A job's run has no hashes and no parsed snapshot from an earlier one."""
    process = multiprocessing.get_context("fork").Process(target=attempt, args=(launch,))
    process.start()
    process.join(600)
    assert process.exitcode == 0


def run_cost(launch: ScriptLaunch, rounds: int) -> str:
    sides = {
        "copy": lambda: cpu_seconds(lambda: attempt_in_new_process(launch)),
        "alone": lambda: cpu_seconds(lambda: subprocess.run(launch.words, check=True, timeout=600)),
    }
    times = interleave(sides, rounds)
    return format_median([ours - alone for ours, alone in zip(times["copy"], times["alone"], strict=True)])


def main() -> None:
    rounds = make_parser(__doc__, rounds=5).parse_args().rounds
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        write_project()
        launch = ScriptLaunch(["sh", "run.sh"], folder)
        lines = ["| step | CPU seconds |", "|---|---|"]
        lines.append(f"| the first copy, at `submit` | {cpu_seconds(lambda: submit(launch)):.2f} |")
        lines.append(f"| a run in the untouched project | {run_cost(launch, rounds)} |")
        for file in Path().glob("part*/*.py"):
            file.touch()
        lines.append(f"| a run after every file was touched | {run_cost(launch, rounds)} |")
    publish_table("code_copy", f"The copy of a project of {FILES:,} files", lines)


if __name__ == "__main__":
    main()
