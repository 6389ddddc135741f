"""Write the test files and pages that a change touches into a file, for ``pytest --also FILE`` and ``pytest @FILE``.

A change touches the test files and pages that it edits, and the test files that mirror the source files that it edits.
A source file without a mirror touches the tests of its folder, or of the nearest one above it that has any. A page's
fixture touches the page. Touched tests are not repeated on the device or in other lanes.

A change includes what is uncommitted. It begins:

- with ``--since COMMIT``, after that commit, which must exist;
- on a branch, or a detached HEAD outside main, where it has branched from main or origin/main;
- on main, or in a clone that does not show where HEAD has branched, with the last commit.

In a clone of depth 1 it is only what is uncommitted, and in a folder without git it is empty.
"""

import argparse
import subprocess
import sys
from collections import Counter
from pathlib import Path

from tests.support.importable.doc_pages import RUNNABLE, blocks, page_id
from tests.support.importable.suite_plugin import PAGE_TEST, file_of, read_costly

ROOT = Path(__file__).parents[1]
MAIN_BRANCHES = ("refs/heads/main", "refs/remotes/origin/main")
PAGE_FIXTURES = Path("tests/docs/fixtures")
MAX_COSTLY = 1200
"""Folders are added until the touched files have this many lines in costly.txt, which take about ten minutes."""


def git(*words, root, must_work=False):
    """Return the lines that git prints; none where it is not installed, or fails and need not work."""
    command = ["git", "-c", "core.quotePath=false", *words]
    try:
        done = subprocess.run(command, cwd=root, capture_output=True, encoding="utf-8", timeout=120, check=False)
    except FileNotFoundError:
        return []
    if done.returncode and must_work:
        sys.exit(f"git cannot say what has changed; repair this clone, or make a new one:\n{done.stderr}")
    return [] if done.returncode else done.stdout.splitlines()


def find_commit(name, root):
    """Return the hash of the commit with this name; empty if there is none."""
    return "".join(git("rev-parse", "--verify", "--end-of-options", f"{name}^{{commit}}", root=root))


def find_base(since, root):
    """Return the commit after which the change begins, None without a history, and a description of the change."""
    if since:
        stated = find_commit(since, root)
        if not stated:
            sys.exit(
                f"SINCE={since}: git finds no such commit here; give a commit, branch or tag that this clone has "
                "(a shallow one needs `git fetch --unshallow`), or leave SINCE out"
            )
        base = "".join(git("merge-base", "HEAD", stated, root=root)) or stated
        return base, f"all since {since}"
    if not git("ls-tree", "HEAD", root=root):  # also for an untracked folder within another repository
        return None, "taken to be empty, as git shows no history here"

    branch = "".join(git("symbolic-ref", "HEAD", root=root))
    mains = [name for name in MAIN_BRANCHES if find_commit(name, root)]
    fork = "".join(git("merge-base", "HEAD", *mains, root=root))
    if not mains:
        reason = "this clone has no branch main"
    elif not fork:
        reason = "this clone shows no commit that HEAD shares with main"
    elif branch == MAIN_BRANCHES[0] or (not branch and fork == find_commit("HEAD", root)):
        reason = "HEAD is on main"
    else:
        return fork, "all since HEAD has branched from main"
    if parent := find_commit("HEAD~1", root):
        return parent, f"the last commit and what is uncommitted, as {reason}"
    return find_commit("HEAD", root), "only what is uncommitted, as this clone has no commit before HEAD"


def changed_files(base, root):
    """Return the files that differ from a commit, or are new. A renamed file counts with both names."""
    edited = git("diff", "--name-only", "--no-renames", "--relative", base, "--", root=root, must_work=True)
    new = git("ls-files", "--others", "--exclude-standard", root=root, must_work=True)
    return [Path(name) for name in edited + new]


def find_tests(root):
    return sorted(path.relative_to(root) for path in (root / "tests").rglob("test_*.py"))


def module_of(file):
    return file.parent if file.name == "__init__.py" else file.with_suffix("")


def nearest_folder(source_folder, tests):
    """Return the folder of tests/unit that mirrors a folder, or the nearest one above it that has tests."""
    own, with_tests = Path("tests/unit") / source_folder, {test.parent for test in tests}
    return next((place for place in (own, *own.parents) if place in with_tests), own)


def mirrors_of(file, tests):
    """Return the tests whose names begin with the file's, in the nearest folder."""
    module = module_of(file)
    folder = nearest_folder(module.parent, tests)
    stems = (f"test_{module.name}", f"test_{folder.name}_{module.name}")
    return [test for test in tests if test.parent == folder and test.stem.startswith(stems)]


def touched_tests(files, tests, pages, costly):
    """Return pytest's ids of the test files and pages that a change touches, and the folders that are too many.

    The edited tests come first, then the mirrors, and then whole folders, the cheapest first.

    Args:
        files: the changed files.
        tests: all test files.
        pages: the pages that run as tests.
        costly: the number of lines that each test file has in costly.txt.
    """
    edited = [str(file) for file in files if file in tests]
    edited_pages = [page for page in pages if page in files or PAGE_FIXTURES / f"{page_id(page)}.py" in files]
    edited += [f"{PAGE_TEST}[{page_id(page)}]" for page in edited_pages]
    sources = [file for file in files if file.suffix != ".md" and file.parts[0] != "tests"]
    mirrors = [str(test) for file in sources for test in mirrors_of(file, tests)]
    touched = dict.fromkeys(edited + mirrors)

    folders = {nearest_folder(file.parent, tests) for file in sources if not mirrors_of(file, tests)}
    tests_in = {folder: [str(test) for test in tests if test.parent == folder] for folder in sorted(folders)}
    left_out = []
    for folder in sorted(tests_in, key=lambda folder: sum(costly[test] for test in tests_in[folder])):
        if sum(costly[test] for test in touched) < MAX_COSTLY:
            touched |= dict.fromkeys(tests_in[folder])
        elif not touched.keys() >= set(tests_in[folder]):
            left_out.append(folder)
    return list(touched), left_out


def main(output, since, root=ROOT):
    base, description = find_base(since, root)
    files = changed_files(base, root) if base else []
    pages = [page.relative_to(ROOT) for page in RUNNABLE if blocks(page)]
    costly = Counter(map(file_of, read_costly(ROOT)))
    touched, left_out = touched_tests(files, find_tests(root), pages, costly)
    output.write_text("".join(f"{test}\n" for test in touched), encoding="utf-8")
    print(f"--- the change is {description}")
    if base:
        print(f"--- {len(files)} file(s) differ from {base[:8]}, and touch {len(touched)} test file(s) or page(s)")
    if left_out:
        print("--- the change is too large for the gate to run all of its folders; run these yourself:")
        print("pytest --suite extended", *(f"{folder}/test_*.py" for folder in left_out))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("output", type=Path, metavar="FILE")
    parser.add_argument("--since", default="", metavar="COMMIT")
    main(**vars(parser.parse_args()))
