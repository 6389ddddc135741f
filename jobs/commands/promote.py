"""Submit jobs for waiting runs that no existing job is about to take. Jobs call this; users do not.

python -m structlearn.jobs.commands.promote FOLDER CLUSTER [--if-due]
"""

import sys
from functools import partial
from pathlib import Path
from typing import cast

from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.clusters.backends import ClusterName, query_schedulers, runs_per_job
from structlearn.jobs.commands.submit_jobs import send_jobs
from structlearn.jobs.sweep.planning.plan import Plan
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


def submit_promoted(folder: SweepFolder, cluster: ClusterName, *, if_due: bool = False) -> None:
    """Submit the jobs; with `if_due`, only if no other job has asked for them meanwhile.

    Raises:
        RunError: the cluster rejects them. The runs then wait for the next free job.
    """
    with folder.locked():
        plan = Plan(folder)
        if if_due and not plan.needs_jobs(is_leaving=False):
            return
        planned = folder.runs()
        scheduled, unreachable = query_schedulers(folder) if plan.backlog.runs else ({}, set())
        runs = plan.runs_needing_jobs({*scheduled, *unreachable}, partial(runs_per_job, cluster=cluster))
        try:
            for jobs in send_jobs(folder, [(run, planned[run].resources) for run in runs], cluster):
                plan.note_submitted([run for pack in jobs.values() for run in pack])
        finally:
            plan.backlog.note_request()
            plan.save()


if __name__ == "__main__":
    try:
        submit_promoted(
            SweepFolder(Path(sys.argv[1])), cast("ClusterName", sys.argv[2]), if_due="--if-due" in sys.argv[3:]
        )
    except RunError as error:
        sys.exit(f"structlearn: no jobs were submitted for waiting runs: {error}")
