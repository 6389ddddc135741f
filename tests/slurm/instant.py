"""Jobs of sweeps that cost milliseconds: ``python instant.py FOLDER`` serves them until it is ended.

Two things are replaced. A job's Python is forked from this process, which has loaded all modules, while its batch
script waits: for that, ``resources.setup`` is ``. FOLDER/setup``. And a run's ``srun ... structlearn.hpc.rank`` is a
shell, which adds a line to the file ``starts`` in the run's folder and marks the run as done. The rest is real: the
job's environment, its pickle, submitit's loading of it, ``SlurmJob`` and its controller.
"""

import gc
import os
import shlex
import signal
import sys
import time
import traceback
from pathlib import Path

from submitit.core import plugins
from submitit.core.submission import process_job

from structlearn.jobs.clusters.slurmjob import SlurmJob
from structlearn.jobs.sweep.state.provenance import collect_provenance

SETUP = """
job={folder}/$$.$SLURM_JOB_ID
env -0 > "$job.env"
mkfifo "$job.end"
exec 3<> "$job.end"
echo "$$ $job $0" > {folder}/jobs
read -r -t 300 -u 3 code
exit "${{code:-1}}"
"""
RUN = r"""
echo "$SLURM_CLUSTER_NAME" >> "$0/starts"
echo "{\"state\": \"done\", \"heartbeat\": $1}" > "$0/status.json"
"""


def make(shell: str, job: str, script: str) -> None:
    """Do what the last line of a batch script does, tell the script the exit code, and exit."""
    code: object = 1
    try:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        output = os.open(f"/proc/{shell}/fd/2", os.O_WRONLY | os.O_APPEND)  # its 1 may still be our pipe
        os.dup2(output, 1)
        os.dup2(output, 2)
        os.environ.clear()
        os.environ.update(each.split("=", 1) for each in Path(f"{job}.env").read_text().split("\0") if each)
        os.environ["SUBMITIT_EXECUTOR"] = "slurm"
        process_job(shlex.split(Path(script).read_text().splitlines()[-1])[-1])
    except SystemExit as end:
        code = end.code
    except Exception:  # noqa: BLE001 - into the job's log
        traceback.print_exc()
    finally:
        os.write(os.open(f"{job}.end", os.O_RDWR), f"{code}\n".encode())
        os._exit(0)


def serve(folder: Path) -> None:
    """Fork once for each job that asks."""
    SlurmJob.command = lambda _, run_dir: ["sh", "-c", RUN, str(run_dir), str(time.time())]
    collect_provenance()
    plugins.get_job_environments()
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    os.mkfifo(folder / "jobs", 0o600)
    (folder / "setup").write_text(SETUP.format(folder=folder))
    with os.fdopen(os.open(folder / "jobs", os.O_RDWR)) as jobs:
        for line in jobs:
            if not os.fork():
                make(*line.split())


if __name__ == "__main__":
    serve(Path(sys.argv[1]))
