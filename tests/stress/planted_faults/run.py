"""Plant faults at random lines, one at a time, and see whether ``make test`` catches what the other tests catch.

It needs the measurements of ``make test-costs``. It changes source files while it runs, so use a clone of its own.
"""

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.choose import MEASURED, ROOT, near_tests, read_corrected_costs, read_lines
from tests.stress.planted_faults.mutations import mutations
from tests.support.importable.suite_plugin import file_of, is_in_main
from tests.support.warm.cost_log import read_cases

HERE = Path(__file__).parent
TEST_TIMEOUT_S = 150
CENTRAL = {
    "methods": [
        f"structlearn/{folder}/"
        for folder in (
            *("alrao", "budget", "methods", "penalties", "priors", "pruning", "regularizers", "scala"),
            *("schedule_free", "shrinknets", "sparse", "training"),
        )
    ],
    "exchanges": ["hpc/exchange/", "hpc/comm/", "hpc/own_loop/"],
    "checkpoints": ["hpc/files/", "hpc/recovery/", "hpc/state/"],
    "sweeps": ["jobs/sweep/", "jobs/clusters/", "jobs/ranks/"],
    "statistics": ["analysis/compare/", "analysis/records/"],
}
"""The folders in which a fault most easily changes a result."""


def draw_faults(count, seed):
    """Take the areas in turn. In each, every line that can have a fault is equally likely."""
    chance, lines_by_area = random.Random(seed), {}
    for area, folders in CENTRAL.items():
        lines = lines_by_area[area] = {}
        for file in sorted(file for folder in folders for file in (ROOT / folder).rglob("*.py")):
            for mutation in mutations(file.read_text(encoding="utf-8")):
                lines.setdefault((file, mutation.node.lineno), []).append(mutation)
    for number in range(count):
        area = list(CENTRAL)[number % len(CENTRAL)]
        (file, _), choices = chance.choice(list(lines_by_area[area].items()))
        yield area, file, chance.choice(choices)


def related_cases(file, mutation, costs, lines):
    """Return the cases that ran the line, and those of files that mirror or import its module; the nearest first."""
    near = near_tests(file)
    wanted = sum(1 << line for line in range(mutation.node.lineno, mutation.node.end_lineno + 1))
    ranked = []
    for name, seconds in costs.items():
        is_near = file_of(name) in near
        ran_the_line = bool(lines.get(name, {}).get(str(file), 0) & wanted)
        if ran_the_line or is_near:
            ranked.append((not (is_near and ran_the_line), not is_near, seconds, name))
    return [name for *_, name in sorted(ranked)]


def within(names, costs, limit_s):
    taken, seconds = [], 0.0
    for name in names:
        if seconds + costs[name] <= limit_s:
            taken.append(name)
            seconds += costs[name]
    return taken


def first_failure(names):
    """Run these cases until one fails, and return its name. The files come in the order of their first cases."""
    if not names:
        return ""
    files = list(dict.fromkeys(file_of(name) for name in names))
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "cases.json").write_text(json.dumps(names), encoding="utf-8")
        env = os.environ | {"OMP_NUM_THREADS": "1", "PYTEST_COSTS": folder, "PLANTED_CASES": f"{folder}/cases.json"}
        options = ["-x", "-q", f"--timeout={TEST_TIMEOUT_S}", "-p", "tests.stress.planted_faults.only_cases"]
        command = [sys.executable, "-m", "pytest", *options, *files]
        done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=3600, check=False)
        failed = [case["case"] for case in read_cases(Path(folder)) if case["outcome"] == "failed"]
    if done.returncode == 0:
        return ""
    return failed[0] if failed else f"exit code {done.returncode}: {done.stdout.splitlines()[-1:]}"


def try_fault(file, mutation, costs, lines, limit_s):
    source = file.read_text(encoding="utf-8")
    related = related_cases(file, mutation, costs, lines)
    main = [name for name in related if is_in_main(name, ROOT)]
    others = [name for name in related if not is_in_main(name, ROOT)]
    tried_main, tried_others = within(main, costs, limit_s), within(others, costs, limit_s)
    try:
        file.write_text(mutation.apply(source), encoding="utf-8")
        by_main = first_failure(tried_main)
        by_others = "" if by_main else first_failure(tried_others)
    finally:
        file.write_text(source, encoding="utf-8")
    line = mutation.node.lineno
    return {
        "file": str(file.relative_to(ROOT)),
        "line": line,
        "before": source.splitlines()[line - 1].strip(),
        "after": mutation.apply(source).splitlines()[line - 1].strip(),
        "caught_by_main": by_main,
        "caught_by_others": by_others,
        "main_cases": f"{len(tried_main)} of {len(main)}",
        "other_cases": f"{len(tried_others)} of {len(others)}",
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", type=int, default=30)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--limit", type=float, default=200, help="CPU-seconds for each suite's tests of one fault")
    parser.add_argument("--results", type=Path, default=HERE / "results")
    options = parser.parse_args()
    costs = read_corrected_costs()
    if not costs:
        sys.exit("nothing is measured yet: run `make test-costs`")
    lines = read_lines(MEASURED)
    options.results.mkdir(parents=True, exist_ok=True)
    log = options.results / f"seed-{options.seed}.json"
    results = json.loads(log.read_text(encoding="utf-8")) if log.exists() else []
    for area, file, mutation in list(draw_faults(options.faults, options.seed))[len(results) :]:
        results.append({"area": area} | try_fault(file, mutation, costs, lines, options.limit))
        log.write_text(json.dumps(results, indent=1) + "\n", encoding="utf-8")
        print(results[-1], flush=True)
    by_main = sum(bool(result["caught_by_main"]) for result in results)
    by_any = by_main + sum(bool(result["caught_by_others"]) for result in results)
    print(f"of {len(results)} faults, the related tests catch {by_any}, and those of `make test` {by_main}")


if __name__ == "__main__":
    main()
