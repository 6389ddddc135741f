"""Two example scripts as searches with halving on a real SLURM, preempted twice; and the same sweep with Hydra.

    python experiments/methods/own_script/run.py [PART ...] [--results DIR] [--work DIR]

It needs root and SLURM's Debian packages. The parts with Hydra need hydra-core and hydra-submitit-launcher on
PYTHONPATH. Each part starts its own SLURM, and is skipped if it has finished in `--work`.
"""

import argparse
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path

import sweeps

HERE = Path(__file__).parent
SUBMITS = 5


def time_submits(folder: Path) -> None:
    """Submit the same six runs with each tool in turn. The first round warms the caches, and is not kept."""
    tools = {
        "structlearn": partial(sweeps.prepare_ours, script="plain"),
        "Hydra": sweeps.prepare_hydra,
        "Hydra, torch imported in main": partial(sweeps.prepare_hydra, late_imports=True),
    }
    rows = ["tool;repeat;jobs;wall_s;cpu_s"]
    with sweeps.start_cluster() as slurm:
        for repeat in range(SUBMITS + 1):
            for number, (tool, prepare) in enumerate(tools.items()):
                here = folder / f"{repeat}-{number}"
                times = sweeps.time_submit(slurm, here, prepare(here))
                rows += [";".join(map(str, (tool, repeat, *times.values())))] if repeat else []
    (folder / "times.csv").write_text("\n".join(rows) + "\n")


PARTS: dict[str, Callable[[Path], None]] = {
    "plain-preempted": partial(sweeps.run_ours, script="plain", preempt=True),
    "plain-undisturbed": partial(sweeps.run_ours, script="plain", preempt=False),
    "with_lightning-preempted": partial(sweeps.run_ours, script="with_lightning", preempt=True),
    "with_lightning-undisturbed": partial(sweeps.run_ours, script="with_lightning", preempt=False),
    "hydra": partial(sweeps.run_hydra, resume=False),
    "hydra-resuming": partial(sweeps.run_hydra, resume=True),
    "submit": time_submits,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; default: all, then compare")
    parser.add_argument("--results", type=Path, default=HERE / "results")
    parser.add_argument("--work", type=Path, default=Path("runs/own_script"), help="where the sweeps' folders stay")
    given = parser.parse_args()
    if unknown := set(given.parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}")
    work = given.work.absolute()
    for name in given.parts or PARTS:
        if not (work / name / "finished").exists():
            shutil.rmtree(work / name, ignore_errors=True)
            PARTS[name](work / name)
            (work / name / "finished").touch()
    if not given.parts:
        from compare import write_results  # imports torch

        write_results(work, given.results)


if __name__ == "__main__":
    main()
