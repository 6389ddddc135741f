"""Write ``tests/costly.txt``, the cases that ``make test`` leaves out, from what ``make test-costs`` has measured.

Cheap cases, required ones, and one case of each cheap function and of nearly each file stay. The rest of the budget
goes to the cases that add the most for a CPU-second: a case adds each source line that it runs, and the line counts
less with every chosen test function that runs it already. Many tests run a line without checking it, so it counts once
more among the tests that mirror or import its module, because those are the likeliest to check it.

The limits are CPU-seconds of the machine that `BUDGET_S` names, so scale them to yours. Recording lines about doubles
the costs, and a case that is left out passes its imports on to the next. So after ``make test-costs``:

1. Run ``make test``, and then ``python -m tests.choose``, which takes the costs of that run and scales the others.
2. Look at the costliest cases, which ``make test`` prints at its end. A process that serves a whole file is charged to
   its last case, so `test_a_rule_notices` has to be listed by hand.
"""

import ast
import heapq
import sqlite3
from collections import Counter, defaultdict
from contextlib import closing
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

import numpy as np

from tests.support.importable.suite_plugin import COSTLY_FILE, file_of, function_of
from tests.support.warm.cost_log import read_cases
from tests.touched import find_tests, mirrors_of, module_of

ROOT = Path(__file__).parents[1]
MEASURED = [ROOT / "build/measured/unit", ROOT / "build/measured/ranks"]
LAST_MAIN = ROOT / "build/costs/main"

BUDGET_S = 560
"""CPU-seconds for all cases of ``make test``, on a machine that imports torch in 1.7 seconds. Imports and collection
come on top. tests/stress/planted_faults/README.md says what smaller budgets catch."""
CHEAP_S = 0.013
CHEAP_WITHOUT_LINES_S = 0.45
"""The checks of the repository and of imports record no line, so they cannot earn their place by lines."""
FIRST_OF_FUNCTION_S = 0.3
"""A function has checks of its own even if it adds no line, so its cheapest case stays up to this cost."""
FIRST_OF_FILE_S = 1.3
"""A file mostly tests one feature, so its cheapest case stays unless it costs more than this."""
NEWEST_RELEASE = "0.8.0"
WHOLE_FILES = tuple(f"tests/contract/test_{name}.py" for name in ("choices", "class_checks", "import_isolation"))
"""An edit anywhere in the source can fail these, but touches none of them. So the gate needs them in ``make test``."""
REQUIRED = (
    *(f"{file}::*" for file in WHOLE_FILES),
    # a user's first steps, and the manual
    "*::test_make_demo_*",
    "*::test_the_page_runs?sweeps?",
    "*::test_the_reference_is_current",
    "*::test_what_the_scripts_import_from_the_package_exists",
    # stored files
    f"*::test_a_program_loads_*{NEWEST_RELEASE}*",
    f"*::test_a_stopped_run_reaches_*{NEWEST_RELEASE}*",
    f"*::test_a_finished_run_gives_*{NEWEST_RELEASE}-alrao?",
    f"*::test_the_paused_runs_of_*{NEWEST_RELEASE}*",
    f"*::test_a_sweep_file_names_the_same_*{NEWEST_RELEASE}*",
    f"*::test_a_packed_file_of_images_*{NEWEST_RELEASE}*",
    f"*::test_a_program_reads_the_records*{NEWEST_RELEASE}*",
    f"tests/compat/*?{NEWEST_RELEASE}-study?",
    # the plain loop
    "tests/parity/*::test_a_run_equals_the_loop*",
    "tests/parity/*::test_the_comparison_notices_*",
    "tests/parity/*::test_two_ranks_equal_ddp?buffer_that_training_reads?",
    # real ranks
    "*::test_sync_on_two_ranks_follows_one_rank_with_twice_the_batch??",
    "*::test_an_interrupted_run_ends_bit_identical?sync, ScaLP-2-kill?",
    "*::test_an_interrupted_run_ends_bit_identical?persyn, budget-2-term?",
    "*::test_a_run_that_was_stopped_or_killed_goes_on_with_all_that_it_had?term-thread?",
    "*::test_a_run_goes_on_with_fewer_ranks_and_then_with_more?easgd in step?",
    "*::test_every_rank_holds_one_structure_*async_mean-2-scalp?",
    "*::test_auto_trains_exports_and_resumes_as_without_shards",
    # checks of lines that many other cases run without checking them
    "tests/unit/hpc/exchange/test_spectral_norms.py::*",
    "*::test_a_record_that_is_due_does_not_wait_*",
    "*::test_each_batch_script_is_kept_*",
    "*::test_a_rank_that_saves_alone_is_told",
    "*::test_what_training_needs_is_looked_for_first?mpi4py-2?",
)
"""Patterns of the cases that stay whatever they cost. A question mark stands for a bracket."""
REPETITION_EXPONENT = 1.5
"""A line that n chosen functions run counts 1 / (n + 1) to this power."""
NO_LINES = np.empty(0, np.int32)
HEADER = """\
# The test cases that `make test` leaves out, under their files. A function without brackets stands for all its cases.
# `make test-costs` writes this file. In between, add a costly new test by hand.
"""


def read_costs(folders):
    """Return each case's CPU-seconds, with an equal part of the fixtures that it shares within its file."""
    costs = {}
    for folder in folders:
        entries, users, paid = read_cases(folder), Counter(), Counter()
        for entry in entries:
            file = file_of(entry["case"])
            users.update((file, name) for name in entry["fixtures_used"])
            paid.update({(file, name): seconds for name, seconds in entry["fixture_seconds"].items()})
        for entry in entries:
            fixtures = [(file_of(entry["case"]), name) for name in entry["fixtures_used"]]
            costs[entry["case"]] = entry["seconds"] + sum(paid[fixture] / users[fixture] for fixture in fixtures)
    return costs


def read_corrected_costs():
    """Recording lines inflates the costs. Those of the last ``make test`` replace them, and scale the others."""
    measured, plain = read_costs(MEASURED), read_costs([LAST_MAIN])
    both = measured.keys() & plain.keys()
    scale = sum(plain[case] for case in both) / sum(measured[case] for case in both) if both else 1
    return {case: plain.get(case, scale * cost) for case, cost in sorted(measured.items())}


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


@cache
def _imports():
    """Return each test file with the modules and names that it imports with ``from``."""
    found = {test: set() for test in find_tests(ROOT)}
    for test, names in found.items():
        for node in ast.walk(ast.parse((ROOT / test).read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom):
                names.update([node.module, *(f"{node.module}.{alias.name}" for alias in node.names)])
    return found


@cache
def near_tests(path):
    """Return the test files that mirror a source file, or import from it."""
    file = Path(path).relative_to(ROOT)
    module = "structlearn." + ".".join(module_of(file).parts).removeprefix("structlearn.")
    importing = [test for test, names in _imports().items() if module in names]
    return {str(test) for test in [*mirrors_of(file, list(_imports())), *importing]}


def repeat_near_lines(found):
    """Return the lines, with a second copy of each source file for the cases that are near it."""
    return {
        case: files | {f"near {path}": bits for path, bits in files.items() if file_of(case) in near_tests(path)}
        for case, files in found.items()
    }


def number_lines(found):
    """Return each case's lines as an array, numbered through all source files."""
    sizes = defaultdict(int)
    for files in found.values():
        for path, bits in files.items():
            sizes[path] = max(sizes[path], bits.bit_length())
    starts = dict(zip(sizes, np.cumsum([0, *sizes.values()]), strict=False))
    return {
        case: np.concatenate([starts[path] + _set_bits(bits) for path, bits in files.items()]).astype(np.int32)
        for case, files in found.items()
    }


def _set_bits(bits):
    packed = np.frombuffer(bits.to_bytes(bits.bit_length() // 8 + 1, "little"), np.uint8)
    return np.flatnonzero(np.unpackbits(packed, bitorder="little"))


def choose_by_rule(costs, lines, required):
    """Return the cases that stay whatever lines they add."""
    chosen = {case for case, cost in costs.items() if cost < (CHEAP_S if case in lines else CHEAP_WITHOUT_LINES_S)}
    for pattern in required:
        matches = [case for case in costs if fnmatchcase(case, pattern)]
        assert matches, f"no measured case matches {pattern}; correct REQUIRED"
        chosen.update(matches)
    for group_of, limit_s in ((function_of, FIRST_OF_FUNCTION_S), (file_of, FIRST_OF_FILE_S)):
        groups = {group_of(case) for case in chosen}
        for case in sorted(costs, key=costs.get):
            if group_of(case) not in groups and costs[case] <= limit_s:
                chosen.add(case)
                groups.add(group_of(case))
    return chosen


class CoveredLines:
    """The lines that the chosen cases run, and what a further case would add."""

    def __init__(self, lines):
        self._lines = lines
        self._functions_per_line = np.zeros(1 + max(numbers.max(initial=0) for numbers in lines.values()))
        self._lines_of_function = defaultdict(lambda: NO_LINES)

    def gain(self, case):
        return float(((self._functions_per_line[self._new_lines(case)] + 1) ** -REPETITION_EXPONENT).sum())

    def add(self, case):
        lines, function = self._new_lines(case), function_of(case)
        self._functions_per_line[lines] += 1
        self._lines_of_function[function] = np.concatenate([self._lines_of_function[function], lines])

    def _new_lines(self, case):
        """Its lines that no chosen case of the same function runs: those would make the same checks."""
        lines = self._lines.get(case, NO_LINES)
        return lines[~np.isin(lines, self._lines_of_function[function_of(case)])]


def choose(costs, lines, budget_s=BUDGET_S, required=REQUIRED):
    """Return the cases of ``make test``."""
    chosen, covered = choose_by_rule(costs, lines, required), CoveredLines(lines)
    for case in chosen:
        covered.add(case)
    left_s = budget_s - sum(costs[case] for case in chosen)

    # A gain only falls as cases are added, so only the first of the queue needs to be looked at again.
    queue = sorted((-covered.gain(case) / costs[case], case) for case in costs.keys() - chosen)
    while queue:
        _, case = heapq.heappop(queue)
        priority = -covered.gain(case) / costs[case]
        if priority == 0 or costs[case] > left_s:
            continue
        if queue and priority > queue[0][0]:
            heapq.heappush(queue, (priority, case))
            continue
        chosen.add(case)
        covered.add(case)
        left_s -= costs[case]
    return chosen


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
    costs = read_corrected_costs()
    chosen = choose(costs, number_lines(repeat_near_lines(read_lines(MEASURED))))
    (ROOT / COSTLY_FILE).write_text(costly_text(costs, chosen), encoding="utf-8")
    seconds = sum(costs[case] for case in chosen)
    print(f"`make test` keeps {len(chosen):,} of {len(costs):,} cases, for {seconds:.0f} CPU-seconds")


if __name__ == "__main__":
    main()
