"""Write ``tests/costly.txt``, the cases that ``make test`` leaves out, from what ``make test-costs`` has measured.

Cheap cases, required ones and one case of nearly each file stay. The rest of the budget goes to the cases that add the
most for a CPU-second: a case adds each source line that it runs, and the line counts less with every chosen test
function that runs it already.
"""

import heapq
import sqlite3
from collections import defaultdict
from contextlib import closing
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

import numpy as np

from tests.support.importable.suite_plugin import COSTLY_FILE, function_of
from tests.support.warm.cost_log import read_cases

ROOT = Path(__file__).parents[1]
MEASURED = [ROOT / "build/measured/unit", ROOT / "build/measured/ranks"]
LAST_MAIN = ROOT / "build/costs/main"
"""Recording lines inflates the costs, so those of the last ``make test`` count where they are lower."""

BUDGET_S = 360
"""CPU-seconds for all cases of ``make test``, on a machine that imports torch in 1.4 seconds. Imports and collection
come on top, and the whole command must stay within 800 on a machine that is half as slow again."""
CHEAP_S = 0.05
FIRST_OF_FILE_S = 2.5
"""A file mostly tests one feature, so its cheapest case stays unless it costs more than this."""
NEWEST_RELEASE = "0.5.0"
REQUIRED = (
    # a user's first steps, and the manual
    "*::test_make_demo_*",
    "*::test_the_page_runs?sweeps?",
    "*::test_the_reference_is_current",
    "*::test_what_the_scripts_import_from_the_package_exists",
    # stored files
    f"*::test_a_program_runs_*{NEWEST_RELEASE}*",
    f"*::test_a_stopped_run_reaches_*{NEWEST_RELEASE}*",
    f"*::test_a_finished_run_gives_*{NEWEST_RELEASE}-alrao?",
    f"*::test_the_paused_runs_of_*{NEWEST_RELEASE}*",
    f"*::test_a_sweep_file_names_the_same_*{NEWEST_RELEASE}*",
    f"*::test_a_packed_file_of_images_*{NEWEST_RELEASE}*",
    f"*::test_a_program_reads_the_records*{NEWEST_RELEASE}*",
    f"tests/compat/*?{NEWEST_RELEASE}-study?",
    # real ranks
    "*::test_sync_on_two_ranks_follows_one_rank_with_twice_the_batch??",
    "*::test_an_interrupted_run_ends_bit_identical?sync, ScaLP-2-kill?",
    "*::test_an_interrupted_run_ends_bit_identical?persyn, budget-2-term?",
    "*::test_every_rank_holds_one_structure_*async_mean-2-scalp?",
    "*::test_auto_trains_exports_and_resumes_as_without_shards",
    # checks of lines that many other cases run without checking them
    "tests/unit/hpc/exchange/test_spectral_norms.py::*",
    "*::test_a_record_that_is_due_does_not_wait_*",
    "*::test_each_batch_script_is_kept_*",
)
"""Patterns of the cases that stay whatever they cost. A question mark stands for a bracket."""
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
"""The folders in which a fault most easily changes a result. Their lines count more than others."""
CENTRAL_WEIGHT = 3.0
REPETITION_EXPONENT = 1.5
"""A line that n chosen functions run counts 1 / (n + 1) to this power."""
HEADER = """\
# The test cases that `make test` leaves out, under their files. A function without brackets stands for all its cases.
# `make test-costs` writes this file. In between, add a costly new test by hand.
"""


@dataclass
class Case:
    name: str
    seconds: float
    fixtures: set[str] = field(default_factory=set)
    """The fixtures that it shares with other cases."""
    lines: np.ndarray = field(default_factory=lambda: np.empty(0, np.int32))
    """The source lines that it runs, as indices into the weights."""


def read_costs(folders, corrections):
    """Return the cases by name, and the seconds of each shared fixture."""
    entries = [entry for folder in folders for entry in read_cases(folder)]
    fixture_seconds = defaultdict(float)
    for entry in entries:
        for fixture, seconds in entry["fixture_seconds"].items():
            fixture_seconds[fixture] = max(fixture_seconds[fixture], seconds)
    scopes = defaultdict(list)
    for fixture in fixture_seconds:
        scope, _, name = fixture.rpartition("::")
        scopes[name].append(scope)

    cases = {}
    for entry in entries:
        case = cases[entry["case"]] = Case(entry["case"], entry["seconds"])
        for name in entry["fixtures_used"]:
            case.fixtures |= {f"{scope}::{name}" for scope in scopes[name] if case.name.startswith(scope)}
    for entry in read_cases(corrections):
        for fixture, seconds in entry["fixture_seconds"].items():
            fixture_seconds[fixture] = min(fixture_seconds.get(fixture, seconds), seconds)
        if entry["case"] in cases and entry["outcome"] == "passed":
            cases[entry["case"]].seconds = min(cases[entry["case"]].seconds, entry["seconds"])
    return cases, fixture_seconds


def read_lines(folders):
    """Return, for each case and source file, the lines that ran, as the bits of an integer."""
    query = """select context, path, numbits from line_bits
        join context on context.id = context_id join file on file.id = file_id"""
    found = defaultdict(lambda: defaultdict(int))
    for database in (file for folder in folders for file in folder.glob("*.lines.*")):
        # coverage.py documents these tables. Its own queries would take hours for so many contexts.
        with closing(sqlite3.connect(database)) as connection:
            try:
                rows = connection.execute(query).fetchall()
            except sqlite3.DatabaseError:  # a test has killed the process while it wrote
                continue
        for case, path, bits in rows:
            found[case][path] |= int.from_bytes(bits, "little")
    return found


def attach_lines(cases, found):
    """Give each case its lines, and return the weight of every line."""
    sizes = defaultdict(int)
    for files in found.values():
        for path, bits in files.items():
            sizes[path] = max(sizes[path], bits.bit_length())
    starts = dict(zip(sizes, np.cumsum([0, *sizes.values()]), strict=False))
    for name in cases.keys() & found.keys():
        parts = [starts[path] + _set_bits(bits) for path, bits in found[name].items()]
        cases[name].lines = np.concatenate(parts).astype(np.int32)
    central = tuple(f"{ROOT}/{folder}" for folders in CENTRAL.values() for folder in folders)
    is_central = [path.startswith(central) for path in sizes]
    return np.repeat(np.where(is_central, CENTRAL_WEIGHT, 1.0), list(sizes.values()))


def _set_bits(bits):
    packed = np.frombuffer(bits.to_bytes(bits.bit_length() // 8 + 1, "little"), np.uint8)
    return np.flatnonzero(np.unpackbits(packed, bitorder="little"))


class Choice:
    """The cases that are chosen so far, what they cost, and what a further one would add."""

    def __init__(self, weights, fixture_seconds):
        self.names = set()
        self.seconds = 0.0
        self._weights = weights
        self._unpaid = dict(fixture_seconds)
        self._functions_per_line = np.zeros(len(weights))
        self._lines_of_function = defaultdict(lambda: np.empty(0, np.int32))

    def cost(self, case):
        return case.seconds + sum(self._unpaid.get(fixture, 0) for fixture in case.fixtures)

    def gain_per_second(self, case):
        lines = self._new_lines(case)
        gain = (self._weights[lines] / (self._functions_per_line[lines] + 1) ** REPETITION_EXPONENT).sum()
        return float(gain) / max(self.cost(case), CHEAP_S)

    def add_cheap(self, cases):
        for case in cases:
            if case.name not in self.names and self.cost(case) < CHEAP_S:
                self.add(case)

    def add_first_of_files(self, cases):
        by_file = defaultdict(list)
        for case in cases:
            by_file[case.name.partition("::")[0]].append(case)
        for members in by_file.values():
            cheapest = min(members, key=self.cost)
            if self.names.isdisjoint(case.name for case in members) and self.cost(cheapest) <= FIRST_OF_FILE_S:
                self.add(cheapest)

    def add(self, case):
        if case.name in self.names:
            return
        self.names.add(case.name)
        self.seconds += self.cost(case)
        for fixture in case.fixtures:
            self._unpaid.pop(fixture, None)
        lines, function = self._new_lines(case), function_of(case.name)
        self._functions_per_line[lines] += 1
        self._lines_of_function[function] = np.concatenate([self._lines_of_function[function], lines])

    def _new_lines(self, case):
        """Its lines that no chosen case of the same function runs: those would make the same checks."""
        return case.lines[~np.isin(case.lines, self._lines_of_function[function_of(case.name)])]


def choose(cases, weights, fixture_seconds, budget_s=BUDGET_S, required=REQUIRED):
    """Return the cases of ``make test``."""
    choice = Choice(weights, fixture_seconds)
    for pattern in required:
        matches = [case for case in cases if fnmatchcase(case.name, pattern)]
        assert matches, f"no measured case matches {pattern}; correct REQUIRED"
        for case in matches:
            choice.add(case)
    choice.add_cheap(cases)
    choice.add_first_of_files(cases)
    choice.add_cheap(cases)  # those whose fixtures are paid for now

    # A gain only falls as cases are added, so only the first of the queue needs to be looked at again.
    queue = sorted((-choice.gain_per_second(case), index) for index, case in enumerate(cases))
    while queue:
        _, index = heapq.heappop(queue)
        case = cases[index]
        priority = -choice.gain_per_second(case)
        if priority == 0 or choice.seconds + choice.cost(case) > budget_s:
            continue
        if queue and priority > queue[0][0]:
            heapq.heappush(queue, (priority, index))
            continue
        pays_a_fixture = choice.cost(case) > case.seconds
        choice.add(case)
        if pays_a_fixture:
            choice.add_cheap(cases)
    return choice


def costly_text(names, chosen):
    """Return the list of the cases that are not chosen."""
    kept_functions = {function_of(name) for name in chosen}
    by_file = defaultdict(set)
    for name in set(names) - chosen:
        entry = name if function_of(name) in kept_functions else function_of(name)
        file, _, test = entry.partition("::")
        by_file[file].add(test)
    lines = []
    for file, tests in sorted(by_file.items()):
        lines += ["", file, *(f"  {test}" for test in sorted(tests))]
    return HEADER + "".join(f"{line}\n" for line in lines)


def main():
    cases, fixture_seconds = read_costs(MEASURED, LAST_MAIN)
    weights = attach_lines(cases, read_lines(MEASURED))
    choice = choose([cases[name] for name in sorted(cases)], weights, fixture_seconds)
    (ROOT / COSTLY_FILE).write_text(costly_text(cases, choice.names), encoding="utf-8")
    print(f"`make test` keeps {len(choice.names):,} of {len(cases):,} cases, for {choice.seconds:.0f} CPU-seconds")


if __name__ == "__main__":
    main()
