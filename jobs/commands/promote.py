"""Submit jobs for promoted runs that no existing job is about to take. Jobs under halving call this; users do not.

python -m structlearn.jobs.commands.promote FOLDER CLUSTER
"""

import sys
from pathlib import Path
from typing import cast

from structlearn.hpc.errors import RunError
from structlearn.jobs.clusters.cluster import Name
from structlearn.jobs.commands.submit import hand_over
from structlearn.jobs.sweep.folder import SweepFolder
from structlearn.jobs.sweep.ladder import Ladder
from structlearn.jobs.sweep.turns import unserved


def promote(folder: SweepFolder, cluster: Name) -> None:
    """Submit the jobs. Raises RunError if the cluster rejects them; the runs then wait for the next free job."""
    with folder.locked():
        if (ladder := Ladder.read(folder)) is None:
            return
        due, planned = ladder.standing().due, folder.runs()
        runs = unserved(ladder, due)
        hand_over(folder, [(run, planned[run].resources) for run in runs], cluster)
        for run in runs:
            ladder.trials[run].until = due[run]
        ladder.save()


if __name__ == "__main__":
    try:
        promote(SweepFolder(Path(sys.argv[1])), cast("Name", sys.argv[2]))
    except RunError as error:
        sys.exit(f"structlearn: no jobs were made for promoted runs: {error}")
