"""Train with every choice of the configuration: alone, with others, and with Alrao beside SGD at its best rate.

    python tests/stress/defaults/run.py [PART ...] [--results DIR]

Writes a row for each run to ``results/PART.csv``; what is there is not run again. The ranks of a start train run after
run: starting Python for each would take longer than the runs.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

from cases import PARTS
from far_cases import TASKS, far_end
from shortfall import longer

from structlearn.analysis.resumable_csv import ResumableCsv

HERE = Path(__file__).parent
KEY = ["part", "name", "seed"]
RESULTS = ["ranks", "failed", "answer_epoch", "valid_accuracy", "test_accuracy", "seconds", "refused"]
FAR_RESULTS = ["test_r2", "parameters", "optimizer", "warnings"]
CORES = 2
DEFAULTS = 4
"""The set of defaults that made the committed results."""


def rows(path: Path) -> ResumableCsv:
    more = FAR_RESULTS if path.name.startswith("far-") else []
    return ResumableCsv(path, [*KEY, *RESULTS, *more], KEY)


def train(values: dict[str, Any], defaults: int | None, comm: Any, run_dir: Path) -> dict[str, Any]:
    """Train one run on the ranks that there are, and return its results, or the reason why it is refused."""
    from structlearn.hpc.config.checks.all_checks import check_config
    from structlearn.hpc.config.loading import resolve_config
    from structlearn.hpc.run import train_run
    from structlearn.hpc.run_folder import read_status
    from structlearn.hpc.run_warnings import read_warnings_and_notes
    from structlearn.hpc.runtime.errors import ConfigError
    from structlearn.hpc.runtime.stop_signals import StopRequest

    began = time.perf_counter()
    try:
        config = resolve_config({**values, "run_dir": str(run_dir), "checkpoint": {"every_epochs": 1000}}, defaults)
        check_config(config, comm.size, comm.size)
        train_run(config, comm, StopRequest(), progress="none")
    except ConfigError as error:
        return {"refused": str(error).replace("\n", " ")}
    status = read_status(run_dir) if comm.rank == 0 else {}
    return {key: status.get(key) for key in (*RESULTS[1:5], "test_r2", "parameters")} | {
        "seconds": f"{time.perf_counter() - began:.1f}",
        "optimizer": config.optimizer.name,
        "warnings": " | ".join(read_warnings_and_notes(run_dir)[0]).replace("\n", " "),
    }


def take_part(cases: Path, results: Path) -> None:
    """Train, on the ranks of a launcher, the runs that a file lists."""
    from structlearn.hpc.comm.connect import connect_ranks

    comm = connect_ranks(600)
    with tempfile.TemporaryDirectory() as folder:
        for number, line in enumerate(cases.read_text(encoding="utf-8").splitlines()):
            part, name, seed, values, ranks = json.loads(line)
            told = comm.all_gather(folder, "choose a folder")[0]
            is_far = part.startswith("far-")
            defaults = None if is_far or part == "short" else DEFAULTS
            found = train({**values, "seed": seed}, defaults, comm, Path(told) / str(number))
            if comm.rank == 0:
                found = {key: value for key, value in found.items() if is_far or key in RESULTS}
                rows(results).append({"part": part, "name": name, "seed": seed, "ranks": ranks, **found})
                print(f"{part}: {name}, seed {seed}: {found}", flush=True)
        comm.barrier("end together")
    comm.set_exit_deadline()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", help=f"of {', '.join(PARTS)}, longer, far-TASK; by default all")
    parser.add_argument("--results", type=Path, default=HERE / "results")
    parser.add_argument("--seeds", type=int, default=1, help="of the parts far-TASK")
    parser.add_argument("--only", nargs="+", metavar="NAME", help="train only the runs with these names")
    parser.add_argument("--cases", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.cases is not None:
        take_part(arguments.cases, arguments.results)
        return
    parts = {**PARTS, "longer": lambda: longer(arguments.results)}
    parts |= {f"far-{task}": partial(far_end, task, arguments.seeds) for task in TASKS}
    for part in arguments.parts or parts:
        path = arguments.results / f"{part}.csv"
        done = rows(path)
        wanted = [each for each in parts[part]() if not done.has(each.part, each.name, each.seed)]
        wanted = [each for each in wanted if each.name in (arguments.only or [each.name])]
        for ranks in sorted({each.ranks for each in wanted}):
            chosen = [each for each in wanted if each.ranks == ranks]
            starts = []
            for share in range(max(1, CORES // ranks)):
                listed = tempfile.NamedTemporaryFile("w", suffix=".jsonl", delete=False, encoding="utf-8")  # noqa: SIM115
                with listed as file:
                    file.writelines(json.dumps(each) + "\n" for each in chosen[share :: max(1, CORES // ranks)])
                launcher = [str(Path(sys.executable).with_name("mpiexec")), "-n", str(ranks)] if ranks > 1 else []
                program = [sys.executable, __file__, "--cases", listed.name, "--results", str(path)]
                starts.append(subprocess.Popen([*launcher, *program]))
            codes = [each.wait() for each in starts]
            assert not any(codes), "a start has failed; see above"


if __name__ == "__main__":
    main()
