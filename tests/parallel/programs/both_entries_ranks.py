"""Compare a run and a loop with local SGD. The arguments are a folder and the names of the cases."""

import sys
import traceback
from functools import partial
from pathlib import Path

from both_entries import Case, assert_entries_agree

from structlearn import methods as m
from structlearn.hpc.comm.connect import connect_ranks

LOCAL_SGD = m.local_sgd(tau=2)
FiveSteps = partial(Case, samples=60)
"""Epochs have five steps on two ranks, so some end between two averages."""
CASES = {
    "ema": FiveSteps([LOCAL_SGD, m.ema(decay=0.8)], norm=True),
    "auto": FiveSteps([LOCAL_SGD, m.auto(), m.budget(parameters=0.5)], cuts=True),
    "sizes": FiveSteps([LOCAL_SGD, m.budget(parameters=0.3, sizes=(0.6,))], cuts=True),
    # A loop averages the ranks before it drops heads, so they are dropped right after an average.
    "alrao": FiveSteps([m.local_sgd(tau=5), m.alrao()], drop_heads_after=1),
    "by_epoch": FiveSteps([LOCAL_SGD, m.norm(strength=0.05, threshold=0.45, until_epoch=2)], cuts=True),
    "masks": FiveSteps([LOCAL_SGD, m.magnitude(share=0.8)], cuts=True),
    "ticket": FiveSteps([LOCAL_SGD, m.ticket(rate=0.6, rounds=2, rewind=3)], cuts=True),
    "teacher": FiveSteps([LOCAL_SGD, m.budget(parameters=0.5, distill=True)], cuts=True),
    "averaged_teacher": FiveSteps([LOCAL_SGD, m.auto(), m.budget(parameters=0.5, distill=True)], cuts=True),
}

if __name__ == "__main__":
    world = connect_ranks(120.0)
    for name in sys.argv[2:]:
        try:
            assert_entries_agree(CASES[name], Path(sys.argv[1]) / name, world)
        except BaseException:  # noqa: BLE001 - one rank must end all
            print(f"{name}: {traceback.format_exc()}", end="", file=sys.stderr, flush=True)
            world.abort(1)
        world.barrier("end")
