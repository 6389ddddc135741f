"""What the gate adds to its share: the test files and pages that the change under review touches."""

import os
import shutil
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from tests import touched
from tests.support.importable.suite_plugin import PAGE_TEST

CELLS, QUEUE, PLAN = (f"tests/unit/jobs/test_{name}.py" for name in ("cells", "queue", "plan"))
PARTS = "tests/unit/jobs/test_plan_parts.py"
needs_git = pytest.mark.needs("git")


def git(root, *words):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
    env = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
    subprocess.run(["git", *identity, *words], cwd=root, env=env, capture_output=True, check=True, timeout=60)


def commit(root, *names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        with (root / name).open("a") as file:
            print("# an edit of", name, file=file)
    git(root, "add", "--all")
    git(root, "commit", "--message", "Change")


@pytest.fixture
def project(tmp_path):
    """A repository on main, whose last two commits edit cells.py and queue.py."""
    root = tmp_path / "project"
    root.mkdir()
    git(root, "init", "--initial-branch=main")
    commit(root, CELLS, QUEUE, PLAN, "jobs/plan.py")
    commit(root, "jobs/cells.py")
    commit(root, "jobs/queue.py")
    return root


@pytest.fixture
def added(tmp_path, capsys):
    """Return what the gate would add in a folder. It must say what it has taken for the change."""

    def run(root, since=""):
        output = tmp_path / "touched.txt"
        output.write_text("from an earlier run")
        touched.main(output, since, root)
        assert touched.find_base(since, root)[1] in capsys.readouterr().out
        return set(output.read_text().splitlines())

    return run


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        (CELLS, [CELLS]),
        ("jobs/queue.py", [QUEUE]),
        ("jobs/plan.py", [PLAN, PARTS]),
        ("jobs/queue/__init__.py", [QUEUE]),
        ("jobs/folder_without_tests/queue.py", [QUEUE]),
        ("docs/guides/own-loop.md", [f"{PAGE_TEST}[own_loop]"]),
        ("tests/docs/fixtures/readme.py", [f"{PAGE_TEST}[readme]"]),
        ("jobs/rounds.c", [CELLS, QUEUE, PLAN, PARTS]),
        ("jobs/folder_without_tests/step.py", [CELLS, QUEUE, PLAN, PARTS]),
        ("hpc/queue.py", []),
        ("docs/reference/README.md", []),
        ("jobs/__init__.py", [CELLS, QUEUE, PLAN, PARTS]),
        ("pyproject.toml", []),
        ("tests/unit/jobs/test_deleted.py", []),
    ],
)
def test_a_file_touches_itself_its_page_its_mirrors_or_its_folder(file, expected):
    tests = [Path(test) for test in (CELLS, QUEUE, PLAN, PARTS)]
    pages = [Path("README.md"), Path("docs/guides/own-loop.md")]
    assert touched.touched_tests([Path(file)], tests, pages, Counter()) == (expected, [])


def test_a_large_change_gets_its_mirrors_and_the_cheapest_folders_and_names_the_others():
    tests = {name: f"tests/unit/{name}/test_one.py" for name in ("costliest", "costly", "cheap", "mirrored")}
    costly = Counter(dict(zip(tests.values(), [3 * touched.MAX_COSTLY, touched.MAX_COSTLY, 1, 1], strict=True)))
    files = [Path("mirrored/one.py"), *(Path(name, "other.py") for name in tests)]
    found, left_out = touched.touched_tests(files, list(map(Path, tests.values())), [], costly)
    assert found == [tests["mirrored"], tests["cheap"], tests["costly"]]
    assert left_out == [Path("tests/unit/costliest")]


def test_each_folder_of_the_source_touches_tests_except_those_that_the_manual_names():
    tests, packages = touched.find_tests(touched.ROOT), ("structlearn", "hpc", "jobs", "analysis")
    folders = {
        file.parent.relative_to(touched.ROOT) for name in packages for file in (touched.ROOT / name).rglob("*.py")
    }
    without = {str(each) for each in folders if not touched.touched_tests([each / "new.c"], tests, [], Counter())[0]}
    assert without == {"jobs", "jobs/rehearsal", "jobs/starter"}


@needs_git
def test_on_main_the_change_is_the_last_commit_and_what_is_uncommitted(project, added):
    assert added(project) == {QUEUE}
    (project / "jobs/plan.py").write_text("edited")
    (project / "tests/test_größe.py").touch()
    (project / "README.md").touch()
    assert added(project) == {QUEUE, PLAN, "tests/test_größe.py", f"{PAGE_TEST}[readme]"}


@needs_git
def test_a_branch_has_all_its_commits_and_none_of_main(project, added):
    git(project, "switch", "--create", "topic", "HEAD~1")
    assert added(project) == set()
    commit(project, "jobs/plan.py")
    commit(project, "CHANGELOG.md")
    assert added(project) == added(project, "main") == {PLAN}
    git(project, "switch", "--detach")
    assert added(project) == {PLAN}
    git(project, "switch", "--detach", "main~1")
    assert added(project) == {CELLS}


@needs_git
def test_a_branch_begins_at_the_later_of_the_local_and_the_remote_main(project, tmp_path, added):
    git(tmp_path, "clone", project, "clone")
    clone = tmp_path / "clone"
    git(clone, "switch", "--create", "topic")
    commit(clone, "jobs/plan.py")
    commit(clone, "CHANGELOG.md")
    git(clone, "branch", "--force", "main", "origin/main~2")
    assert added(clone) == {PLAN}
    git(clone, "branch", "--delete", "main")
    assert added(clone) == {PLAN}


@needs_git
def test_a_stated_commit_keeps_a_change_after_later_commits(project, added):
    git(project, "tag", "reviewed", "HEAD~2")
    commit(project, "CHANGELOG.md")
    assert (added(project), added(project, "reviewed")) == (set(), {CELLS, QUEUE})


@needs_git
def test_a_moved_file_touches_the_tests_of_both_names(project, added):
    git(project, "mv", "--force", "jobs/cells.py", "jobs/plan_parts.py")
    git(project, "mv", PLAN, PARTS)
    assert added(project, "HEAD") == {CELLS, PARTS}


@needs_git
@pytest.mark.parametrize("since", ["nothing", "HEAD~9", "0" * 40, "--all", "jobs/plan.py"])
def test_a_stated_commit_must_exist(project, since, added):
    with pytest.raises(SystemExit, match=f"SINCE={since}"):
        added(project, since)


@needs_git
def test_without_a_main_the_change_is_the_last_commit(project, added):
    git(project, "branch", "--move", "trunk")
    assert added(project) == {QUEUE}


@needs_git
@pytest.mark.parametrize(("depth", "expected"), [(1, set()), (2, {QUEUE})])
def test_a_shallow_clone_adds_what_it_can_see(project, tmp_path, depth, expected, added):
    git(tmp_path, "clone", f"--depth={depth}", project.as_uri(), "clone")
    (tmp_path / "clone/jobs/plan.py").write_text("edited")
    assert added(tmp_path / "clone") == {PLAN, *expected}


@needs_git
def test_a_shallow_branch_that_does_not_reach_main_has_its_last_commit(project, tmp_path, added):
    git(project, "switch", "--create", "topic")
    for name in ("jobs/queue.py", "jobs/cells.py", "jobs/plan.py"):
        commit(project, name)
    git(tmp_path, "clone", "--depth=2", "--no-single-branch", project.as_uri(), "clone")
    assert added(tmp_path / "clone") == {PLAN}


@needs_git
@pytest.mark.parametrize("missing", ["repository", "program", "tracked files"])
def test_without_git_nothing_is_added(project, tmp_path, missing, monkeypatch, added):
    if missing == "repository":
        shutil.rmtree(project / ".git")
    elif missing == "program":
        monkeypatch.setenv("PATH", str(project))
    else:
        project = shutil.copytree(project / "tests", project / "unpacked/tests").parent
    assert added(project) == set()


@needs_git
def test_a_clone_whose_changes_git_cannot_list_ends_the_gate(project, added):
    (project / ".git/index").write_text("damaged")
    with pytest.raises(SystemExit, match="index"):
        added(project)
