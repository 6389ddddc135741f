"""Submit jobs for promoted or added runs that no existing job is about to take. Jobs call this; users do not.

python -m structlearn.jobs.commands.promote FOLDER CLUSTER
"""

import sys
from pathlib import Path
from typing import cast

from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.clusters.backends import ClusterName, query_run_states, runs_per_job
from structlearn.jobs.commands.submit import submit_runs
from structlearn.jobs.sweep.halving_state import HalvingState
from structlearn.jobs.sweep.resources import group_by_resources
from structlearn.jobs.sweep.run_queue import runs_needing_jobs
from structlearn.jobs.sweep.search.drawing import runs_needing_workers
from structlearn.jobs.sweep.search.state import SearchState
from structlearn.jobs.sweep.sweep_folder import SweepFolder
from structlearn.jobs.sweep.tuning.state import Study


def submit_promoted(folder: SweepFolder, cluster: ClusterName) -> None:
    """Submit the jobs. Raises RunError if the cluster rejects them; the runs then wait for the next free job."""
    with folder.locked():
        halving, search, planned = HalvingState.read(folder), SearchState.read(folder), folder.runs()
        due = halving.decide().due if halving else {}
        runs = runs_needing_workers(search, halving) if search else runs_needing_jobs(halving, due) if halving else []
        if study := Study.read(folder):
            runs = _winners_needing_jobs(study, cluster)
        submit_runs(folder, [(run, planned[run].resources) for run in runs], cluster)
        if halving:
            for run in due.keys() & runs:
                halving.trials[run].until = due[run]
            halving.save()


def _winners_needing_jobs(study: Study, cluster: ClusterName) -> list[str]:
    """Return the waiting runs for which `resources.parallel` allows new jobs. Jobs that become free take the rest."""
    planned, runs = study.folder.runs(), []
    live = [state for state in query_run_states(study.folder) if state.job and state.kind in {"pending", "running"}]
    for resources, group in group_by_resources([(run, planned[run].resources) for run in study.waiting_runs()]):
        jobs = {state.job for state in live if planned[state.id].resources == resources}
        runs += group[: max(0, resources.parallel - len(jobs)) * runs_per_job(resources, cluster)]
    return runs


if __name__ == "__main__":
    try:
        submit_promoted(SweepFolder(Path(sys.argv[1])), cast("ClusterName", sys.argv[2]))
    except RunError as error:
        sys.exit(f"structlearn: no jobs were submitted for waiting runs: {error}")
