"""After an edit, a run trains what was submitted, or names the file. OLD_PYTHON gives the scripts another Python."""

import json
import os
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from structlearn.hpc.code_copy import comparison
from structlearn.hpc.code_copy.checksums import file_checksum
from structlearn.hpc.code_copy.run_code import update_run_code
from structlearn.hpc.run_folder import CODE_READS_LOG
from structlearn.hpc.runtime.errors import RunError

WAIT = "print(flush=True); input()\n"
MODEL = {"model.py": "V = 1\n", "train.py": "import model\nprint(model.V)\n"}
NEW_MODEL = {"model.py": "V = 9\n\n"}  # of another size, or a .pyc of the same second would stand for it
CHILD = "import model, subprocess, sys\nsubprocess.run([sys.executable, 'train.py'], env={})"
ISOLATED = "import sys\nsys.path.append('.')\nimport train"
REPLACE = "NAME=PYTHONPATH; export $NAME=$PWD"
"""Replaces the variable as a container does: the command does not show it."""
REGISTRY = "import glob, importlib, os, pathlib, pkgutil\nR = {{}}\nfor name in sorted({}):\n"
REGISTRY += "    if name != '__init__': importlib.import_module('models.' + name)\n"


def checksums(*names):
    return {name: [file_checksum(Path(name))] for name in names}


@pytest.mark.parametrize("when", ["queued", "training"])
def test_settings_are_read_as_submitted_however_the_code_finds_them(project, when):
    settings = [
        "configs/net.yaml",
        "configs/optim.yaml",
        "configs/base.yaml",
        "config.json",
        "pkg/a.toml",
        "pkg/b.json",
    ]
    settings += ["old.yaml", "a.json"]
    program = """
import importlib.resources as resources, io, os, pathlib, pkgutil, sys
path = pathlib.Path("old.yaml")
print(
    open(f"configs/{sys.argv[1]}.yaml").read(),
    (pathlib.Path(__file__).parent / "configs" / "optim.yaml").read_text(),
    open(open("configs/experiment.yaml").read()).read(),
    open("config.json").read(),
    (resources.files("pkg") / "a.toml").read_text() if sys.version_info > (3, 9) else open("pkg/a.toml").read(),
    pkgutil.get_data("pkg", "b.json").decode(),
    io.open(path, opener=lambda _, flags: os.open(path, flags)).read(),  # as pathlib did before Python 3.10
    open(sys.argv[3]).read(os.path.getsize(sys.argv[3])),
)"""
    others = {"train.py": WAIT + program, "pkg/__init__.py": "", "configs/experiment.yaml": "configs/base.yaml"}
    project.write(dict.fromkeys(settings, "11") | others | {"unused.yaml": "1", "unused.py": ""})
    expected = checksums(*settings, *others)
    project.submit("python train.py net --train-args a.json")
    edits = dict.fromkeys([*settings, "unused.yaml", "unused.py"], "9")
    project.write(edits if when == "queued" else {})
    run = project.run(meanwhile=edits if when == "training" else {})
    assert (run.printed, run.files) == (" ".join(["11"] * len(settings)), expected)
    assert "yaml" not in run.warnings
    assert bool(run.warnings) == (when == "training")  # compiled code in the run might have written the JSON files


@pytest.mark.parametrize(
    "wrapper",
    [
        "export PYTHONPATH=$(dirname $PWD)/lib:$PYTHONPATH\npython train.py",
        'python -c \'import runpy, site; site.addsitedir("../site"); runpy.run_path("train.py")\'',
    ],
    ids=["path", "editable"],
)
def test_a_second_repository_is_recorded_as_it_was_imported_or_else_included(project, wrapper):
    editable = {"../site/lib.pth": str(Path("../lib").resolve()), "../lib/loss.py": "V = 1\n"}
    project.write(editable | {"run.sh": wrapper, "train.py": f"import loss\n{WAIT}print(loss.V)"})
    first = checksums("../lib/loss.py")
    project.submit("sh run.sh")
    run = project.run(meanwhile={"../lib/loss.py": "V = 2\n"})
    assert (run.printed, run.warnings) == ("1", "")
    assert first.items() <= run.files.items()
    assert "loss.py" in run.notes
    assert "code.include" in run.notes
    run = project.run()
    assert checksums("../lib/loss.py").items() <= run.files.items()
    assert "loss.py" in run.warnings
    assert "code.include" in run.warnings

    project.submit("sh run.sh", include=["../lib"])
    project.write({"../lib/loss.py": "V = 9\n"})
    run = project.run()
    assert (run.printed, run.warnings, run.notes) == ("2", "", "")


def test_a_module_that_a_finder_maps_to_any_folder_is_recorded(project):
    finder = """
import importlib.util, sys
class Finder:
    def find_spec(name, *_):
        return importlib.util.spec_from_file_location(name, "../src/__init__.py") if name == "lib" else None
sys.meta_path.append(Finder)
import lib
"""
    project.write({"train.py": finder, "../src/__init__.py": "V = 1\n"})
    project.submit("python train.py")
    assert project.run().files == checksums("train.py", "../src/__init__.py")


@pytest.mark.parametrize(
    ("command", "files"),
    [
        ("sh run.sh", {"run.sh": f"python -c pass\n{REPLACE}\npython train.py"}),
        ("sh run.sh", {"run.sh": f"python first.py\n{REPLACE}\npython -m train", "first.py": ""}),
        ("sh run.sh", {"run.sh": "FLAG=-I\npython $FLAG ./start.py", "start.py": ISOLATED}),
        ("python start.py", {"start.py": CHILD}),
    ],
    ids=["wrapper", "second stage", "isolated", "child"],
)  # fmt: skip
def test_a_python_that_has_lost_the_copy_is_not_silent(project, command, files):
    project.write(MODEL | files)
    submitted = checksums("model.py")
    project.submit(command)
    assert project.run().warnings == ""
    project.write(NEW_MODEL)
    run = project.run()
    assert run.printed == "9"
    assert "model.py" in run.warnings
    assert run.files.get("model.py") != submitted["model.py"]


@pytest.mark.parametrize(
    ("command", "script"),
    [
        ("sh run.sh", "export PYTHONPATH=$PWD\npython train.py"),
        ("sh run.sh", "unset PYTHONPATH\npython -m train"),
        ("env PYTHONPATH=. python train.py", ""),
        ("python -E train.py", ""),
    ],
)
def test_a_command_that_replaces_pythonpath_does_not_start_with_edited_code(project, command, script):
    project.write(MODEL | {"run.sh": script, "unused.py": ""})
    project.submit(command)
    project.write({"model.py": "V = 1  # only a comment\n", "unused.py": "V = 9\n"})
    assert project.run().printed == "1"
    project.write(NEW_MODEL)
    with pytest.raises(RunError, match=r"model\.py.*PYTHONPATH"):
        project.run()


@pytest.mark.parametrize(
    "line", ["export PYTHONPATH=lib:$PYTHONPATH", 'export PYTHONPATH="${PYTHONPATH}:lib"', "# export PYTHONPATH=lib"]
)
def test_a_command_may_extend_pythonpath(project, line):
    project.write(MODEL | {"run.sh": f"{line}\npython train.py"})
    project.submit("sh run.sh")
    project.write(NEW_MODEL)
    assert project.run().printed == "1"


def test_a_python_that_has_lost_the_copy_gets_it_when_it_imports_structlearn(project):
    train = "import structlearn, subprocess, model\nprint(model.V, flush=True)\nsubprocess.run(['python', 'child.py'])"
    files = {"run.sh": f"{REPLACE}\n{sys.executable} train.py", "train.py": train, "child.py": MODEL["train.py"]}
    project.write(MODEL | files)
    submitted = checksums("model.py", "train.py")
    project.submit("sh run.sh")
    project.write(NEW_MODEL)
    run = project.run()
    assert (run.printed, run.warnings) == ("1 1", "")
    assert submitted.items() <= run.files.items()


@pytest.mark.parametrize("edited", ["model.py", "train.py"])
def test_it_stops_there_if_it_has_already_loaded_an_edit(project, edited):
    wrapper = f"{REPLACE}\n{sys.executable} train.py 2>&1\necho code $?"
    project.write(MODEL | {"run.sh": wrapper, "train.py": "import model, structlearn\nprint('trained')\n"})
    project.submit("sh run.sh")
    project.write({edited: Path(edited).read_text() + "W = 9\n"})
    printed = project.run().printed
    assert (edited in printed, "trained" in printed, printed.endswith("code 1")) == (True, False, True)


@pytest.mark.needs("git")
@pytest.mark.parametrize("name", ["local_config.yaml", "../conf/params.yaml"])
def test_edited_settings_without_a_copy_are_named_with_the_remedy(project, name):
    project.write({"train.py": f"print(open({name!r}).read())", name: "1", ".gitignore": "local*\nruns"})
    project.commit()
    project.submit("python train.py")
    project.write({name: "9"})
    run = project.run()
    assert (run.printed, Path(name).name in run.warnings, "code.include" in run.warnings) == ("9", True, True)


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_a_lost_python_is_seen_although_the_same_script_has_run_with_the_copy(project):
    wrapper = f"python train.py > /dev/null < /dev/null\n{REPLACE}\npython train.py wait\ntrue"
    project.write(MODEL | {"run.sh": wrapper, "train.py": f"import model, sys\nif sys.argv[1:]: {WAIT}print(model.V)"})
    project.submit("sh run.sh")
    project.write(NEW_MODEL)
    run = project.run(meanwhile={})
    assert run.printed == "9"
    assert "model.py" in run.warnings


def test_saving_the_settings_beside_the_results_keeps_their_copy(project):
    wrapper = 'OUT=../results\nmkdir $OUT\ncp "$0" $OUT/run.sh\ncp "$1" $OUT/config.yaml\npython train.py "$1" 1\n'
    train = "import sys\nprint(open(sys.argv[1]).read(), sys.argv[2])"
    project.write({"run.sh": wrapper, "config.yaml": "1", "train.py": train})
    expected = checksums("run.sh", "train.py") | {"config.yaml": ["unknown"]}  # two programs read two versions
    project.submit("bash run.sh config.yaml")
    project.write({"config.yaml": "9", "run.sh": wrapper.replace('" 1', '" 9')})
    run = project.run()
    assert (run.printed, run.files) == ("1 1", expected)
    assert "config.yaml" in run.warnings  # cp has saved the edit


def test_a_shell_script_keeps_its_text_and_its_modules_while_it_runs(project):
    wrapper = 'cd "$(dirname "${BASH_SOURCE[0]}")"\necho; read line\necho 1\npython train.py\n'
    project.write(MODEL | {"run.sh": wrapper})
    project.submit("bash run.sh")
    assert project.run(meanwhile=NEW_MODEL | {"run.sh": wrapper.replace("1", "9")}).printed == "1 1"


@pytest.mark.parametrize("command", ["./run.sh 'a b'", "bash -e -- run.sh 'a b'", "env -i sh run.sh 'a b'"])
def test_a_shell_script_cannot_tell_that_it_runs_from_its_copy(project, command):
    script = '#!/bin/bash\n(exit 3) || echo "$?" "$0" "$#" "$1"\ncat <<END\nlast\nEND'
    project.write({"run.sh": script})
    Path("run.sh").chmod(0o755)
    expected = subprocess.check_output(command, shell=True, text=True).split()
    project.submit(command)
    project.write({"run.sh": ""})
    assert project.run().printed.split() == expected


def test_settings_that_are_edited_while_only_the_shell_works_keep_their_copy(project):
    project.write(
        {"run.sh": "echo; read line\npython train.py $1", "train.py": "print(*open('a.yaml'))", "a.yaml": "1"}
    )
    project.submit("sh run.sh a.yaml")
    assert project.run(meanwhile={"a.yaml": "9"}).printed == "1"


@pytest.mark.parametrize("line", ['echo 2 > "$1"', "cp other/a.yaml ."])
def test_settings_that_a_shell_writes_without_spelling_their_path_are_read_as_they_are(project, line):
    project.write({"run.sh": f"{line}\npython train.py", "train.py": "print(*open('a.yaml'))"})
    project.write({"a.yaml": "1", "other/a.yaml": "2"})
    project.submit("sh run.sh a.yaml")
    assert project.run().printed == "2"


def test_edits_that_no_program_can_have_read_give_no_warning(project):
    others = {"README.md": "", "plot.py": "", "sweep.yaml": "run_dir: runs\ncommand: sh run.sh"}
    project.write(MODEL | others | {"run.sh": "python train.py"})
    project.submit("sh run.sh")
    project.write(NEW_MODEL | dict.fromkeys([*others, "run.sh", "train.py"], "x"))
    run = project.run()
    assert (run.printed, run.warnings, run.files.keys()) == ("1", "", {*MODEL, "run.sh"})


@pytest.mark.parametrize(
    "listing",
    [
        "module.name for module in pkgutil.iter_modules(__path__)",
        "entry.name[:-3] for entry in os.scandir(__path__[0]) if entry.is_file()",
        "file.stem for file in pathlib.Path(__file__).parent.glob('*.py')",
    ],
    ids=["pkgutil", "scandir", "glob"],
)
def test_a_registry_finds_the_submitted_modules(project, listing):
    net = "import models\nmodels.R['net'] = 1\n"
    files = {"models/__init__.py": REGISTRY.format(listing), "models/net.py": net}
    project.write(files | {"train.py": "import models\nprint(models.R)"})
    expected = checksums(*files, "train.py")
    project.submit("python train.py")
    project.write({"models/net.py": None, "models/resnet.py": net.replace("1", "9"), "models/half.py": "def ("})
    run = project.run()
    assert (run.printed, run.files, run.warnings) == ("{'net': 1}", expected, "")


def test_a_listed_folder_keeps_its_removed_settings_and_added_ones_are_named(project):
    train = "import glob\nprint(*[open(file).read() for file in sorted(glob.glob('tasks/*'))])"
    project.write({"train.py": train, "tasks/a.json": "1", "tasks/b.json": "2"})
    project.submit("python train.py")
    project.write({"tasks/a.json": None, "tasks/c.json": "3"})
    run = project.run()
    assert (run.printed, [f"{name}.json" in run.warnings for name in "abc"]) == ("1 2 3", [False, False, True])


@pytest.mark.parametrize(("name", "text", "exists"), [("a.txt", "1", True), ("hold.txt", "", False)])
def test_a_file_that_vanishes_during_a_run_is_named_and_an_empty_one_is_gone(project, name, text, exists):
    project.write({"train.py": f"import os\n{WAIT}print(os.path.exists({name!r}))", name: text})
    project.submit("python train.py", include=[name])
    run = project.run(meanwhile={name: None})
    assert (run.printed, name in run.warnings) == (str(exists), True)


@pytest.mark.parametrize("command", ["python train.py", "sh build.sh"])
def test_a_source_that_another_program_reads_is_named_and_recorded(project, command):
    train = "import subprocess\nopen('kernel.c').read()\nsubprocess.run(['cat', 'kernel.c'])"
    project.write({"train.py": train, "kernel.c": "1", "build.sh": "cat kernel.c"})
    project.submit(command)
    for text in ("1", "9"):
        project.write({"kernel.c": text})
        run = project.run()
        assert (run.printed, "kernel.c" in run.warnings) == (text, text == "9")
        assert checksums("kernel.c").items() <= run.files.items()


def test_a_command_that_names_no_file_has_a_copy(project):
    project.write(MODEL | {"../bin/train": "#!/bin/sh\npython train.py; cat r*.yaml", "rates.yaml": "1"})
    Path("../bin/train").chmod(0o755)
    project.submit("train")
    project.write(NEW_MODEL | {"rates.yaml": "9"})
    run = project.run()
    assert run.printed == "1 9"
    assert ("rates.yaml" in run.warnings, "model.py" in run.warnings) == (True, False)


def test_no_cache_gets_old_code_under_the_new_time(project):
    train = "import model, os, py_compile\npy_compile.compile('model.py')\n"
    train += "about = os.stat(model.__file__)\nprint(about.st_size, about.st_mtime, about.st_mtime_ns)"
    project.write(MODEL | {"train.py": train})
    before = Path("model.py").stat()
    project.submit("python train.py")
    project.write({"model.py": "V = 99\n"})
    assert project.run().printed == f"{before.st_size} {before.st_mtime} {before.st_mtime_ns}"
    assert subprocess.check_output(["python", "-c", "import model; print(model.V)"], env=project.env) == b"99\n"


@pytest.mark.parametrize(
    ("command", "write"),
    [
        ("python train.py", "open('stats.json', 'w').write('1')"),
        ("python train.py", "open('new', 'w').write('1'); os.replace('new', 'stats.json')"),
        ("python train.py", "os.write(os.open('stats.json', os.O_WRONLY), b'1')"),
        ("python train.py", "with open('stats.json', 'r+') as file: file.write('1')"),
        ("python train.py", "os.write(os.open('stats.json', os.O_WRONLY, dir_fd=os.open('.', 0)), b'1')"),
        ("python train.py", 'subprocess.run([sys.executable, \'-c\', \'open("stats.json", "w").write("1")\'])'),
        ("sh -c 'python -c print\\(1\\) > \"$0\"; python train.py' stats.json", ""),
    ],
    ids=["open", "rename", "descriptor", "update", "dir_fd", "child", "redirected"],
)
def test_a_run_reads_what_it_or_its_child_has_just_written(project, command, write):
    train = f"import os, subprocess, sys\n{write}\nprint(open('stats.json').read())"
    project.write({"train.py": train, "stats.json": "9"})
    project.submit(command)
    for _ in range(2):
        run = project.run()
        assert (run.printed, run.warnings, run.files) == ("1", "", checksums("train.py"))


@pytest.mark.parametrize(
    ("command", "write"),
    [
        ("python train.py stats.json", "os.system('echo 1 > ' + sys.argv[1])"),
        ("python train.py", "subprocess.run(['dd', 'status=none', 'of=stats.json'], input=b'1')"),
        ("sh -c 'echo 1 > stats.json; python train.py'", ""),
        ("sh -c '[ -e ../made ] || echo 1 > stats.json; : > ../made; python train.py'", ""),
    ],
    ids=["system", "tool", "shell", "once"],
)
def test_what_another_program_writes_is_read_as_it_is_and_named_until_it_is_excluded(project, command, write):
    train = f"import os, subprocess, sys\n{write}\nprint(open('stats.json').read())"
    project.write({"train.py": train, "stats.json": "9"})
    project.submit(command)
    for _ in range(2):
        run = project.run()
        assert (run.printed, "stats.json" in run.warnings, "code.exclude" in run.warnings) == ("1", True, True)
    project.submit(command, exclude=["stats.json"])
    run = project.run()
    assert (run.printed, run.warnings, run.files) == ("1", "", checksums("train.py"))


def test_a_module_that_a_shell_generates_is_imported_as_it_is(project):
    project.write(MODEL | {"run.sh": "echo 'V = 2' > model.py\npython train.py"})
    for exclude in ([], ["model.py"]):
        project.submit("sh run.sh", exclude=exclude)
        run = project.run()
        assert (run.printed, bool(run.warnings), "code.exclude" in run.warnings) == ("2", not exclude, not exclude)


def test_a_module_that_the_setup_of_a_job_generates_is_imported(project):
    project.write({"train.py": "import pkg.made\nprint(pkg.made.V)", "pkg/__init__.py": ""})
    project.submit("python train.py")
    project.write({"pkg/made.py": "V = 2"})
    run = project.run()
    assert (run.printed, "made.py" in run.warnings) == ("2", True)


@pytest.mark.parametrize(
    "python",
    [
        "python train.py a.yaml",
        "python -m train",
        "python train.py; python train.py",
        "python train.py a.yaml\npython train.py \\\n  --config=a.yaml",
        "python train.py; python model.py a.yaml",
        "cp train.py model.py ..; python train.py > ../log; cat ../log",
        "wc -l model.py > ../log; python -c 'import os; os.system(\"true\"); import train'",
    ],
    ids=["argument", "module", "two stages", "named twice", "later stage", "backup", "child"],
)
def test_what_is_edited_while_a_shell_prepares_keeps_its_copy_and_is_named(project, python):
    files = {"train.py": "import model\nprint(model.V, *open('a.yaml'))", "model.py": "V = 1", "a.yaml": "1"}
    project.write(files | {"run.sh": f"echo; read line\n{python}"})
    project.submit("sh run.sh")
    run = project.run(meanwhile=dict.fromkeys(files, "V = 99"))
    assert set(run.printed.split()) == {"1"}
    assert all(word in run.warnings for word in (*files, "code.exclude"))


@pytest.mark.parametrize("child", ["['sh', '-c', 'echo; read line']", "['sh', 'prepare.sh']"], ids=["unnamed", "named"])
def test_a_module_that_is_edited_while_a_child_works_keeps_its_copy_and_is_named(project, child):
    train = f"import subprocess\nsubprocess.run({child})\n{MODEL['train.py']}"
    project.write(MODEL | {"train.py": train, "prepare.sh": "echo; read line; test -e model.py"})
    project.submit("python train.py")
    run = project.run(meanwhile=NEW_MODEL)
    assert (run.printed, "model.py" in run.warnings, "code.exclude" in run.warnings) == ("1", True, True)


@pytest.mark.parametrize(
    ("line", "printed"),
    [("cp wide.py model.py", "2 1"), ("sed -i s/1/2/ a.yaml", "1 2"), ("sed -i s/1/22/ model.py", "1 1")],
    ids=["variant", "settings", "like an edit"],
)
def test_a_source_that_a_shell_replaces_is_named(project, line, printed):
    files = {"train.py": "import model\nprint(model.V, *open('a.yaml'))", "wide.py": "V = 2\n", "a.yaml": "1"}
    project.write(MODEL | files | {"run.sh": f"{line}\npython train.py a.yaml"})
    project.submit("sh run.sh")
    run = project.run()
    assert (run.printed, line.split()[-1] in run.warnings, "code.exclude" in run.warnings) == (printed, True, True)


def test_settings_that_are_deleted_before_a_shell_begins_keep_their_copy(project):
    files = {"train.py": "print(*open('conf/a.yaml'), *open('conf/b.json'))", "conf/a.yaml": "1", "conf/b.json": "2"}
    project.write(files | {"run.sh": "cp -r conf ..\npython train.py"})
    project.submit("sh run.sh")
    project.write({"conf/a.yaml": None, "conf/b.json": None})
    assert [project.run().printed for _ in range(2)] == ["1 2", "1 2"]


def test_a_module_that_a_child_generates_is_imported_as_it_is(project):
    generate = "import subprocess\nsubprocess.run(['dd', 'status=none', 'of=model.py'], input=b'V = 22')\n"
    project.write(MODEL | {"train.py": generate + MODEL["train.py"]})
    project.submit("python train.py")
    run = project.run()
    assert (run.printed, run.files) == ("22", checksums(*MODEL))


def test_results_that_a_program_overwrites_give_no_warning(project):
    project.write(MODEL | {"run.sh": "python train.py\necho $$ | dd status=none of=results.json", "results.json": ""})
    project.submit("sh run.sh")
    for _ in range(2):
        run = project.run()
        assert (run.warnings, run.files) == ("", checksums(*MODEL, "run.sh"))


def test_what_may_be_an_output_or_an_edit_is_named_until_it_is_excluded(project):
    wrapper = "name=stats; echo $$ | dd status=none of=$name.json\npython train.py $$"
    project.write({"run.sh": wrapper, "train.py": "import sys\nprint(sys.argv[1] in open('stats.json').read())"})
    project.write({"stats.json": "old"})
    for exclude in ([], ["*.json"]):
        project.submit("sh run.sh", exclude=exclude)
        run = project.run()
        assert (run.printed, "code.exclude" in run.warnings) == ("True", not exclude)


def test_an_edit_after_a_child_has_ended_is_no_output(project):
    train = f"import os\nos.system('cat base.yaml > /dev/null')\nopen('train.py').close()\n{WAIT}"
    project.write({"train.py": train + "print(open('base.yaml').read())", "base.yaml": "1"})
    project.submit("python train.py")
    run = project.run(meanwhile={"base.yaml": "9"})
    assert (run.printed, run.warnings) == ("1", "")


def test_opening_settings_for_an_update_does_not_end_their_protection(project):
    project.write({"train.py": f"print(open('base.yaml', 'r+').read())\n{WAIT}", "base.yaml": "1"})
    project.submit("python train.py")
    assert project.run(meanwhile={"base.yaml": "2"}).warnings == ""
    assert "base.yaml" in project.run().warnings
    project.write({"train.py": "print(open('base.yaml').read())"})
    project.submit("python train.py")
    project.write({"base.yaml": "9"})
    assert project.run().printed == "2"


@pytest.mark.parametrize(
    ("line", "printed"),
    [
        ("open('model.py', 'a').close()", "1"),
        ("with contextlib.suppress(FileExistsError): open('model.py', 'x')", "1"),
        ("with open('model.py', 'a') as file: file.write('V = 2')", "2"),
    ],
    ids=["touch", "create", "append"],
)
def test_making_sure_that_a_module_exists_is_no_write(project, line, printed):
    project.write(MODEL | {"train.py": f"import contextlib\n{line}\n{MODEL['train.py']}"})
    project.submit("python train.py")
    project.write(NEW_MODEL)
    assert project.run().printed == printed


def test_a_file_that_is_read_past_the_overlay_is_named(project):
    project.write({"train.py": "import io\nprint(io.FileIO('base.yaml').read())", "base.yaml": "1"})
    project.submit("python train.py")
    project.write({"base.yaml": "9"})
    run = project.run()
    assert (run.printed, run.files) == ("b'9'", checksums("train.py", "base.yaml"))
    assert "base.yaml" in run.warnings


def test_renamed_files_still_have_their_source_and_still_exist(project):
    train = (
        "import inspect, os, model\nprint(inspect.getsource(model), os.path.isfile('conf/a.yaml'), os.listdir('conf'))"
    )
    project.write(MODEL | {"train.py": train, "conf/a.yaml": ""})
    project.submit("python train.py")
    project.write({"model.py": None, "conf/a.yaml": None})
    assert project.run().printed == "V = 1 True ['a.yaml']"


def test_a_renamed_group_of_settings_still_exists_and_outputs_can_be_written(project):
    train = "import os\nprint(os.path.isdir('conf/db'), os.listdir('conf/db'))\nos.makedirs('out/run/new')"
    settings = ["conf/main.yaml", "conf/db/a.yaml", "sweep.yaml", "out/all.yaml", "out/run/hparams.yaml"]
    project.write(dict.fromkeys(settings, "") | {"train.py": train})
    project.submit("python train.py")
    Path("conf/db").rename("conf/database")
    Path("out").rename("old")
    run = project.run()
    assert (run.printed, "conf" in run.warnings) == ("True ['a.yaml']", False)


def test_a_module_that_has_become_a_package_is_imported_as_submitted(project):
    project.write(MODEL)
    project.submit("python train.py")
    project.write({"model/__init__.py": "V = 9"})
    assert project.run().printed == "1"


def test_a_link_to_a_folder_keeps_its_target(project):
    project.write({"one/net.py": "V = 1", "two/net.py": "V = 9", "train.py": "import models.net as net\nprint(net.V)"})
    Path("models").symlink_to("one")
    project.submit("python train.py")
    Path("models").unlink()
    Path("models").symlink_to("two")
    run = project.run()
    assert (run.printed, run.files.keys()) == ("1", {"train.py", "one/net.py"})


@pytest.mark.needs("git")
def test_ignored_files_are_named_and_untracked_code_makes_a_run_dirty(project):
    train = (
        "import importlib, sys\nfor name in sys.argv[1:]:\n    importlib.import_module(name)\nopen('lo' + 'cal.yaml')"
    )
    project.write({"train.py": train, "local.yaml": "1", ".gitignore": "local.*\nruns", "old.py": ""})
    project.commit()
    project.write({"new.py": ""})
    project.submit("python train.py old")
    project.write({"local.yaml": "9"})
    assert "local.yaml" in project.run().warnings
    project.write({"train.py": train.rpartition("\n")[0]})
    project.commit()
    project.write({"newer.py": ""})
    for module, dirty in (("old", False), ("newer", True)):
        project.submit(f"python train.py {module}")
        assert project.run().dirty == dirty


def test_without_a_copy_every_changed_file_that_is_read_is_named(project):
    project.write({"model.py": "V = 1\n", "train.py": "import model\nopen('a' + '.yaml')", "a.yaml": "", "b.yaml": ""})
    project.submit("python train.py", copy=False)
    project.write({"model.py": "V = 1  # why\n", "a.yaml": "9", "b.yaml": "9"})
    run = project.run()
    assert [name for name in ("model.py", "a.yaml", "b.yaml") if name in run.warnings] == ["a.yaml"]
    assert run.files == checksums("model.py", "train.py", "a.yaml")


def test_a_run_that_version_0_3_has_queued_keeps_its_copy_and_its_outputs(project):
    project.write(MODEL | {"train.py": MODEL["train.py"] + "print(open('n.json').read())", "n.json": "1"})
    expected = checksums(*MODEL)
    project.submit("python train.py n.json")
    project.forget_stamps()
    (project.store.path / "outputs.jsonl").write_text('"n.json"\n')
    project.write(NEW_MODEL | {"n.json": "2"})
    run = project.run()
    assert (run.printed, run.files, run.warnings) == ("1 2", expected, "")


def test_the_comparison_reads_only_the_files_with_another_size_or_time(project, monkeypatch):
    project.write(MODEL | {"touched.py": "", "same.py": ""})
    project.submit("python train.py")
    os.utime("touched.py", (1, 1))
    read, hash_original = [], comparison.hash_original
    monkeypatch.setattr(comparison, "hash_original", lambda file: read.append(Path(file).name) or hash_original(file))
    assert project.run().warnings == ""
    assert read == ["touched.py"]


@pytest.mark.parametrize("settings", ["config.yaml", "config.json"])
def test_an_edit_of_the_settings_of_a_lost_child_is_no_output_for_later_runs(project, settings):
    start = f"import subprocess, sys\nsubprocess.run([sys.executable, 'train.py', '{settings}'], env={{}})"
    project.write({"start.py": start, "train.py": f"{WAIT}print(*open('{settings}'))", settings: "1"})
    project.submit("python start.py")
    first, second = project.run(meanwhile={settings: "9"}), project.run()
    assert (second.printed, settings in second.warnings) == ("9", True)
    assert checksums(settings).items() <= second.files.items()
    assert (settings in first.warnings) == settings.endswith(".yaml")  # JSON looks like the child's output


@pytest.mark.needs("git")
def test_an_ignored_module_is_recorded_as_it_was_imported(project):
    project.write({"train.py": f"__import__('lo' + 'cal')\n{WAIT}", "local.py": "V = 1\n", ".gitignore": "local.py"})
    project.commit()
    expected = checksums("train.py", "local.py")
    project.submit("python train.py")
    run = project.run(meanwhile={"local.py": "V = 99\n"})
    assert (run.files, run.warnings, "code.include" in run.notes) == (expected, "", True)
    run = project.run()
    assert (run.files, "local.py" in run.warnings) == (checksums("train.py", "local.py"), True)


@pytest.mark.parametrize(
    ("command", "wrapper"),
    [
        ("sh run.sh", "export PYTHONPATH=$PWD/../lib:$PYTHONPATH\npython train.py"),
        ("sh run.sh", 'PYTHONPATH="${PYTHONPATH}:${PWD}/../lib" python train.py'),
        ("sh run.sh", ". ../env/bin/activate\npython train.py"),
        ("../env/bin/python -Wignore:Unexpected train.py", ""),  # Python warns of the dots in its own prefix
    ],
    ids=["path", "quoted", "activated", "editable"],
)
def test_a_second_repository_on_the_path_of_the_command_is_copied(project, command, wrapper):
    venv.create("../env", symlinks=True)
    (site,) = Path("../env/lib").glob("*/site-packages")
    project.write({site / "lib.pth": f"# a comment\n{Path('../lib').resolve()}\n", "../lib/space/loss.py": "V = 1\n"})
    project.write({"run.sh": wrapper, "train.py": "from space import loss\nprint(loss.V)"})
    expected = checksums("../lib/space/loss.py")
    project.submit(command)
    project.write({"../lib/space/loss.py": "V = 9\n"})
    run = project.run()
    assert (run.printed, run.warnings, run.notes) == ("1", "", "")
    assert expected.items() <= run.files.items()


@pytest.mark.needs("make")
def test_make_runs_the_submitted_python_and_names_an_edited_makefile(project):
    project.write(MODEL | {"Makefile": "train:\n\t@python train.py\n"})
    project.submit("make train")
    project.write(NEW_MODEL)
    run = project.run()
    assert (run.printed, run.warnings) == ("1", "")
    project.write({"Makefile": "train:\n\t@python train.py 9\n"})
    edited = project.run()
    assert "Makefile" in edited.warnings
    assert edited.files == run.files | checksums("Makefile")


def test_a_run_that_version_0_4_has_begun_is_concluded_from_its_journal(project):
    project.write(MODEL | {"run.sh": "python train.py", "stats.json": "1"})
    expected = checksums(*MODEL, "run.sh")
    project.submit("sh run.sh")
    project.write(NEW_MODEL | {"stats.json": "22"})
    about = Path("stats.json").stat()
    written = {"event": "written", "file": "stats.json", "run": "a", "stamp": [about.st_size, about.st_mtime_ns]}
    (project.store.path / "outputs.jsonl").write_text(json.dumps(written) + "\n")
    with project.start() as process:
        pass
    journal = process.run_dir / CODE_READS_LOG
    events = [json.loads(line) for line in journal.read_text().splitlines()]
    for event in events:
        if event["event"] == "program":
            event.update(targets=["stats.json"], removes=[])
        else:
            event.pop("words", None)
    journal.write_text("".join(json.dumps(event) + "\n" for event in events))
    code = update_run_code(process.run_dir, has_ended=True)
    assert (code.files, code.messages) == (expected, [])


def test_an_edit_of_data_is_named_although_its_reads_are_no_longer_noted(project):
    train = "import sys\nfor name in ['a.csv'] * 200 + ['b.csv']: open(name).close()"
    project.write({"train.py": train, "a.csv": "1", "b.csv": "1"})
    project.submit("python train.py")
    assert project.run().warnings == ""
    project.write({"b.csv": "22"})
    assert "b.csv" in project.run().warnings


def test_a_spawned_worker_does_not_count_as_a_read_of_the_edited_script(project):
    train = "import multiprocessing\nif __name__ == '__main__':\n"
    train += (
        "    worker = multiprocessing.get_context('spawn').Process(target=int)\n    worker.start()\n    worker.join(60)"
    )
    project.write({"train.py": train})
    expected = checksums("train.py")
    project.submit("python train.py")
    project.write({"train.py": "1 / 0"})
    run = project.run()
    assert (run.files, run.warnings) == (expected, "")


def test_the_workers_of_a_fork_server_run_the_submitted_code(project):
    train = """
import multiprocessing
def read():
    import model
    return 1, model.V, open("config.json").read()
if __name__ == "__main__":
    with multiprocessing.get_context("forkserver").Pool(1) as pool:
        print(*pool.apply(read))
"""
    project.write(MODEL | {"train.py": train, "config.json": "1"})
    expected = checksums("train.py", "model.py", "config.json")
    project.submit("python train.py")
    project.write(NEW_MODEL | {"train.py": "1 / 0", "config.json": "99"})
    run = project.run()
    assert (run.printed, run.files, run.warnings) == ("1 1 1", expected, "")


def test_pathlib_finds_and_copies_settings_that_are_gone(project):
    train = """
from pathlib import Path
file = Path("conf/a.yaml")
found = [file.exists(), file.is_file(), [*Path().glob("*/*.yaml")] == [*Path("conf").iterdir()] == [file]]
found += [[*Path().glob("conf/a.yaml")] == [*Path("conf").rglob("a.yaml")] == [file]]
if hasattr(file, "copy"):  # OLD_PYTHON lacks both
    found += [file.info.is_file(), file.copy("../copied.txt").read_text() == "1"]
    found += [(Path("conf").copy("../copied", preserve_metadata=True) / "a.yaml").read_text() == "1"]
print(all(found) or found)
"""
    project.write({"train.py": train, "conf/a.yaml": "1"})
    project.submit("python train.py")
    project.write({"conf/a.yaml": None})
    assert project.run().printed == "True"


def test_a_module_that_a_script_imports_lazily_is_copied(project):
    project.write({"train.py": "lazy import sys\nlazy from lab import model", "../lib/lab/model.py": "V = 1\n"})
    assert "../lib/lab/model.py" in project.submit("env PYTHONPATH=../lib python train.py").copies
