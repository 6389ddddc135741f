"""Who waits for whom: where every process stands that a test has started, by itself or through a launcher."""

import contextlib
import json
import os
import subprocess
import sysconfig
from pathlib import Path

import psutil

ROOT = Path(__file__).parents[2]
FRAMES = 10
"""What is shown of a thread: where it stands, and who called that."""
FOREIGN = (sysconfig.get_path("stdlib"), "<frozen", str(Path(__file__).parent / "warm"))
"""Code that says nothing about who waits, by where it is; installed packages too."""
SHARED = ("munged", "slurm", "mariadbd")
"""How the daemons are called that other tests need."""
SPY = Path(psutil.__file__).parents[4] / "bin" / "py-spy"
"""In the environment that has the packages: that of Open MPI borrows them."""
RANK = ("PMI_RANK", "OMPI_COMM_WORLD_RANK", "SLURM_PROCID")


def started_here(but=()):
    """The processes that descend from this one, those that a warm parent forked for them among them.

    Args:
        but: numbers of processes that are left out, with all that they have started. What shared daemons start is not.
    """
    parents, found = {}, {}
    for process in psutil.process_iter():
        try:
            asked_by = process.environ().get("PYTEST_WARM_ASKED_BY")
            parents[process.pid] = int(asked_by or process.ppid())
            if not process.name().startswith(SHARED):
                found[process.pid] = process
        except psutil.Error:
            continue

    def descends(pid):
        while pid in parents and not (pid in but and pid in found):
            pid = parents[pid]
            if pid == os.getpid():
                return True
        return False

    return [process for pid, process in found.items() if descends(pid)]


def stand(process):
    """Lines on one process: its command, and where its threads are in our code, with what they were called with."""
    command = [word for word in process.cmdline() if word]
    if not command:  # it stands for another one
        return []
    environ = process.environ()
    rank = next((f", rank {environ[name]}" for name in RANK if name in environ), "")
    lines = [f"process {process.pid}{rank}: {' '.join(command)[:200]}"]
    if "python" not in command[0]:
        return lines
    spy = [str(SPY), "dump", "--json", "--locals", "--pid", str(process.pid)]
    done = subprocess.run(spy, capture_output=True, text=True, timeout=30, check=False)
    if done.returncode:
        return [*lines, f"    {done.stderr.strip()}"]
    for thread in json.loads(done.stdout):
        lines += [_line(frame) for frame in thread["frames"] if _ours(frame["filename"])][:FRAMES]
    return lines


def _ours(file):
    return not file.startswith(FOREIGN) and "site-packages" not in file


def _line(frame):
    given = [each for each in frame["locals"] or () if each["arg"] and each["name"] != "self"]
    words = ", ".join(f"{each['name']}={each['repr']}" for each in given)
    return f"    {frame['filename'].removeprefix(f'{ROOT}/')}:{frame['line']} {frame['name']}({words})"


def where_all_stand():
    """Lines on each process."""
    lines = []
    for process in started_here():
        try:
            lines += stand(process)
        except (psutil.Error, OSError, ValueError, subprocess.TimeoutExpired) as error:
            lines.append(f"process {process.pid}: {error}")
    return "\n".join(lines)


def end_all(but):
    """None of them is left, but for these."""
    for process in started_here(but):
        with contextlib.suppress(psutil.Error):
            process.kill()
