"""What the gate adds to its share: the costly tests and pages that changes since the newest release touch."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests import recent
from tests.likely import read_tests
from tests.support.importable.suite_plugin import PAGE_TEST, SHARES, share_of

pytestmark = pytest.mark.needs("git")
TWO_TESTS = "def test_first(): ...\n\ndef test_second(): ...\n"
CELLS, QUEUE = "tests/unit/jobs/test_cells.py", "tests/unit/jobs/test_queue.py"
NO_SHARE = 0


def git(root, *words):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
    env = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
    subprocess.run(["git", *identity, *words], cwd=root, env=env, capture_output=True, check=True, timeout=60)


def commit(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    git(root, "add", "--all")
    git(root, "commit", "--message", "Change")


@pytest.fixture
def project(tmp_path):
    root = tmp_path / "project"
    root.mkdir()
    git(root, "init")
    commit(root, {CELLS: TWO_TESTS, QUEUE: "def test_third(): ...\n", "jobs/cells.py": "", "jobs/queue.py": ""})
    commit(root, {"docs/guides/before-release.md": ""})
    commit(root, {"tests/compat/releases/1.0/surface.txt": ""})
    return root


def choose(root, seconds=1.0, share=NO_SHARE):
    """Return the names of (the added, the left out) if every function and page costs so many seconds."""
    changes, tests = recent.recent_changes(root), read_tests(root)
    groups = [f"{CELLS}::test_first", f"{CELLS}::test_second", f"{QUEUE}::test_third"]
    groups += [f"{PAGE_TEST}[{page}]" for page in ("before_release", "own_loop", "readme")]
    edited, nearby = recent.edited_tests(changes, tests, root), recent.nearby_files(changes, tests)
    parts = recent.choose(edited, nearby, dict.fromkeys(groups, seconds), share)
    return tuple([group.rpartition("::test_")[2] for group in part] for part in parts)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"jobs/queue.py": "x = 1"}, ["third"]),
        ({CELLS: TWO_TESTS.replace("second(): ...", "second(): 1")}, ["second", "first"]),
        ({"docs/guides/own-loop.md": "text"}, ["the_page_runs[own_loop]"]),
        ({"tests/docs/fixtures/readme.py": ""}, ["the_page_runs[readme]"]),
        ({"docs/reference/readme.md": "text"}, []),
        ({"jobs/__init__.py": "version = 2"}, []),
    ],
)
def test_a_change_adds_its_tests_also_after_later_commits(project, files, expected):
    commit(project, files)
    assert choose(project) == (expected, [])
    commit(project, {"CHANGELOG.md": "text", "tests/compat/releases/1.0/late.yaml": ""})
    assert choose(project) == (expected, [])
    commit(project, {"tests/compat/releases/2.0/surface.txt": ""})
    assert choose(project) == ([], [])


def test_a_moved_function_is_not_edited(project):
    commit(project, {CELLS: "", QUEUE: f"# a comment\n{TWO_TESTS}def test_third(): 3\n"})
    edited = recent.edited_tests(recent.recent_changes(project), read_tests(project), project)
    assert edited == [(Path(QUEUE), "test_third")]


def test_the_newest_changes_fill_the_budget_but_displace_no_edited_page(project):
    commit(project, {"README.md": "text"})
    commit(project, {"jobs/cells.py": "x = 1"})
    (project / "jobs/queue.py").write_text("x = 'not committed'")
    assert choose(project, recent.NEARBY_BUDGET_S / 2) == (["the_page_runs[readme]", "third", "first"], ["second"])


def test_edited_pages_have_a_budget_too(project):
    commit(project, {"README.md": "text"})
    commit(project, {"docs/guides/own-loop.md": "text"})
    assert choose(project, recent.EDITED_BUDGET_S) == (["the_page_runs[own_loop]"], ["the_page_runs[readme]"])


def test_the_share_itself_takes_nothing_from_the_budget(project):
    commit(project, {"jobs/queue.py": "x = 1"})
    for share in SHARES:
        assert choose(project, share=share)[0] == ([] if share == share_of("x.py::test_third") else ["third"])


@pytest.mark.parametrize(("depth", "expected"), [(1, []), (2, ["third"]), (4, ["third", "first", "second"])])
def test_a_shallow_clone_adds_what_it_can_see(project, tmp_path, depth, expected):
    commit(project, {"jobs/cells.py": "x = 1"})
    commit(project, {"jobs/queue.py": "x = 1"})
    git(tmp_path, "clone", f"--depth={depth}", project.as_uri(), "clone")
    assert choose(tmp_path / "clone") == (expected, [])


@pytest.mark.parametrize("missing", ["repository", "program"])
def test_without_git_nothing_is_added_and_that_is_said(project, missing, monkeypatch, capsys):
    if missing == "repository":
        shutil.rmtree(project / ".git")
    else:
        monkeypatch.setenv("PATH", str(project))
    monkeypatch.setattr(recent, "ROOT", project)
    output = project / "recent.txt"
    output.write_text("from an earlier run")
    assert recent.main(1, output) == 0
    assert output.read_text() == ""
    assert "no history" in capsys.readouterr().out


def test_what_exceeds_the_budget_is_counted_and_listed(project, monkeypatch, capsys):
    commit(project, {"jobs/cells.py": "x = 1"})
    costs = {f"{CELLS}::test_first": recent.NEARBY_BUDGET_S, f"{CELLS}::test_second": 1}
    monkeypatch.setattr(recent, "ROOT", project)
    monkeypatch.setattr(recent, "collect_costs", lambda _: costs)
    assert recent.main(NO_SHARE, project / "build/recent.txt") == 0
    assert (project / "build/recent.txt").read_text() == f"{CELLS}::test_first\n"
    assert (project / "build/recent-left-out.txt").read_text() == f"{CELLS}::test_second\n"
    assert f"1  {CELLS}" in capsys.readouterr().out
