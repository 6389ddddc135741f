"""With a snapshot, a Python program does what it did before its files were edited or deleted."""

import compileall
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from structlearn.hpc.code_copy.checksums import code_checksum
from structlearn.hpc.code_copy.current_code import CurrentCode
from structlearn.hpc.code_copy.git import git_state
from structlearn.hpc.code_copy.names import names_in_text, names_in_values, names_in_words
from structlearn.hpc.code_copy.overlay import overlay_variables
from structlearn.hpc.code_copy.snapshot import CodeStore

PROGRAM = """
import importlib.util, multiprocessing, sys
from pathlib import Path
HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent / "lib"))
import outside
from pkg import first
import space.inner.leaf

def work():
    print("worker", first.value(), flush=True)

if __name__ == "__main__":
    spec = importlib.util.spec_from_file_location("by_path", HERE / "plugins" / ("b" + ".py"))
    spec.loader.exec_module(importlib.util.module_from_spec(spec))
    settings = open(sys.argv[1].partition("=")[2])
    print(outside.X, space.inner.leaf.X, importlib.import_module("plugins." + "a").X, settings.read(), settings.name)
    print(__file__, sys.argv, sys.path[:2], __spec__ is None, (HERE / "data.csv").read_text(), flush=True)
    worker = multiprocessing.get_context("spawn").Process(target=work)
    worker.start()
    worker.join(60)
"""
FILES = {
    "train.py": PROGRAM, "base.yaml": "scale: 1", "../lib/outside.py": "X = 1", "pkg/__init__.py": "",
    "pkg/first.py": "def value():\n    from .second import X\n    return X", "pkg/second.py": "X = 2",
    "space/inner/leaf.py": "X = 3", "plugins/a.py": "X = 4", "plugins/b.py": "print(5)",
}  # fmt: skip


@pytest.fixture(autouse=True)
def files(project):
    for name, text in (FILES | {"data.csv": "1,2"}).items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def copy(words):
    """Copy the code of a command; return the snapshot, and the environment that uses it."""
    code, store = CurrentCode(names_in_words(words), Path.cwd(), copy=True), CodeStore(Path("runs"))
    identifier = store.save(code.snapshot, code.contents)
    return store.load(identifier), overlay_variables({}, str(store.snapshot_file(identifier)), "runs/journal")


def run(words, env):
    done = subprocess.run(words, env=env, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.parametrize(
    "start",
    [[sys.executable, "train.py"], [sys.executable, "-m", "train"], [os.path.realpath(sys.executable), "train.py"]],
    ids=["script", "module", "outside the environment"],
)
def test_a_program_does_the_same_after_edits_and_deletions(start):
    words = [*start, "--config=base.yaml"]
    expected = run(words, {})
    snapshot, env = copy(words)
    assert snapshot.copies.keys() == FILES.keys()
    assert snapshot.checksums.keys() == FILES.keys() - {"plugins/a.py", "plugins/b.py"}
    for name in FILES:
        Path(name).write_text("raise SystemExit(9)")
    compileall.compile_dir(".", quiet=2)
    assert run(words, env) == expected
    for name in FILES:
        Path(name).unlink()
    for name in ("pkg", "space", "plugins", "../lib"):
        shutil.rmtree(name)
    assert run(words, env) == expected


def test_a_file_that_runs_write_to_is_read_as_it_is():
    Path("count.json").write_text("0")
    Path("count.py").write_text(
        "import sys, pathlib\nfile = pathlib.Path(sys.argv[1])\nfile.write_text(str(int(file.read_text()) + 1))"
    )
    words = [sys.executable, "count.py", "count.json"]
    snapshot, env = copy(words)
    assert snapshot.copies.keys() >= {"count.py", "count.json"}
    run(words, env)
    run(words, env)
    assert Path("count.json").read_text() == "2"


@pytest.mark.parametrize(
    ("line", "printed"),
    [
        ('cp base.yaml "$OUT/base.yaml"; cp train.py out/train.py', "submitted"),
        ("sed s/a/b/ base.yaml > $OUT/base.yaml", "submitted"),
        ("cp other/base.yaml base.yaml", "other"),
        ("cp $OTHER/base.yaml base.yaml", "other"),
        ("cp base.yaml out/base.yaml; sed -i s/edited/replaced/ base.yaml", "replaced"),
    ],
)
def test_a_file_that_a_shell_saves_elsewhere_is_still_read_from_its_copy(project, line, printed):
    project.write({"base.yaml": "submitted", "other/base.yaml": "other", "out/.keep": ""})
    project.write({"run.sh": f"OUT=out; OTHER=other\n{line}\npython train.py", "train.py": "print(*open('base.yaml'))"})
    project.submit("sh run.sh")
    project.write({"base.yaml": "edited"})
    assert project.run().printed == printed


@pytest.mark.slow
def test_a_compiled_function_may_open_a_file():
    Path("train.py").write_text(
        "import os, torch\ndef size():\n    return max(len(open('base.yaml').read()), os.path.getsize('base.yaml'))\n"
        "read = torch.compile(lambda x: x + size(), backend='eager')\n"
        "print(int(read(torch.zeros(()))))"
    )
    words = [sys.executable, "-W", "ignore", "train.py", "base.yaml"]
    _, env = copy(words)
    Path("base.yaml").write_text("")
    assert int(run(words, env)) == len(FILES["base.yaml"])


def test_the_names_of_options_do_not_matter():
    text = "torchrun -m a.b --data d.json --out o.yaml --train-config c.json x.csv --model n:Net --device cuda:0"
    assert set(names_in_text(text)) == {"a.b.__main__:", "d.json", "o.yaml", "c.json", "n:"}
    values = {"data": {"root": "d.json"}, "pruning": {"criterion": "c:f"}, "list": [{"options": {"net": "n.yaml"}}]}
    assert names_in_values(values) == ("c:", "n.yaml")


@pytest.mark.parametrize(
    "line", ["sed -i 's|1|2|' conf/x.yaml", "cp a.yaml conf/x.yaml && true", "echo 2 | tee conf/x.yaml > /dev/null"]
)
def test_what_a_shell_writes_is_read_as_it_is_and_named(project, line):
    project.write({"run.sh": f"{line}\npython train.py conf/x.yaml", "train.py": "print(*open('conf/x.yaml'))"})
    project.write({"conf/x.yaml": "1", "a.yaml": "2"})
    project.submit("sh run.sh")
    run = project.run()
    assert (run.printed, "x.yaml" in run.warnings, "code.exclude" in run.warnings) == ("2", True, True)


@pytest.mark.parametrize(
    ("edited", "same"),
    [
        ("# why\nif a:  # so\n\n  b()\r\n  c('#')", True),
        ("if a:\n  b()\nc('#')\n", False),
        ("if a:\n  b()\n  c('#x')\n", False),
    ],
)
def test_a_checksum_ignores_only_comments_and_blank_lines(edited, same):
    assert (code_checksum("a.py", b"if a:\n  b()\n  c('#')\n") == code_checksum("a.py", edited.encode())) == same


@pytest.mark.needs("git")
def test_only_changes_and_untracked_code_make_a_commit_dirty():
    def git(*words):
        line = ["git", "-c", "user.name=A", "-c", "user.email=a@example.org", *words]
        return subprocess.check_output(line, text=True, timeout=60).strip()

    root = Path.cwd()
    git("init", "-q")
    assert git_state(root, []) == ("", False, set())
    git("add", "train.py")
    git("commit", "-qm", "first")
    commit = git("rev-parse", "HEAD")
    assert git_state(root, [root / "train.py"]) == (commit, False, set())
    assert git_state(root, [root / "pkg/first.py"]) == (commit, False, {root / "pkg/first.py"})
    Path("train.py").write_text("")
    assert git_state(root, []) == (commit, True, set())
