"""After edits, renames and deletions, every way of asking shows the project as it was submitted."""

# The functions of os are what is tested.
# ruff: noqa: FURB177, PTH116, PTH118, PTH123, PTH202, PTH207, PTH208

import inspect
import json
import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from structlearn.hpc.code_copy.overlay import overlaid

FOLDERS = ["", "pkg", "pkg/sub", "conf", "conf/db", "prompts"]
BASE_NAMES = ["__init__.py", "net.py", "a.yaml", "b.json", "größe.txt", "run.sh"]


def view(seed):  # noqa: C901 - one function, so that a script can run its source
    """Return what each part of the standard library sees of the working directory, in an order of the seed's."""
    import glob
    import os
    import pathlib
    import random
    import shutil
    import tarfile
    import tempfile
    import zipfile

    def old(names):  # a renamed file also has its new name, as any added file does
        return sorted(name for name in map(os.fsdecode, names) if "new" not in name and "pycache" not in name)

    def facts(about):
        return [about.st_size, about.st_mtime_ns, about.st_mode & 0o170700]

    def files_below(top):
        return [os.path.join(folder, name) for folder, _, names in os.walk(top) for name in names]

    def of_file(path, dir_fd=None):
        descriptor = os.open(path, os.O_RDONLY, dir_fd=dir_fd)
        with open(descriptor) as stream, open(path, opener=lambda *a: os.open(*a, dir_fd=dir_fd)) as again:
            abouts = [os.stat(path, dir_fd=dir_fd), os.lstat(path, dir_fd=dir_fd), os.fstat(descriptor)]
            abouts += [os.stat(descriptor), os.fstat(again.fileno())]
            is_same = all(os.path.samestat(abouts[0], about) for about in abouts)
            return [stream.read(), again.read(), is_same, os.access(path, os.R_OK, dir_fd=dir_fd), *map(facts, abouts)]

    def by_os():
        return {file: [*of_file(file), os.path.getsize(file), os.path.lexists(file)] for file in old(files_below("."))}

    def by_bytes():
        return {file: of_file(os.fsencode(file)) for file in old(files_below(b"."))}

    def by_descriptors():
        return {
            f"{at}/{name}": of_file(name, fd) for at, _, names, fd in os.fwalk(".") for name in old(names) if old([at])
        }

    def by_entries(folder="."):
        with os.scandir(folder) as listing:
            entries = [entry for entry in listing if old([entry.name])]
        assert all(isinstance(entry, os.DirEntry) and not entry.is_symlink() for entry in entries)
        assert old(entry.name for entry in entries) == old(os.listdir(folder))
        return {entry.path: by_entries(entry) if entry.is_dir() else facts(entry.stat()) for entry in entries}

    def by_pathlib():
        paths = [pathlib.Path(name) for name in old(pathlib.Path().resolve().rglob("*"))]
        return {
            str(path.resolve(strict=True)): [path.read_text(), *facts(path.lstat())]
            if path.is_file()
            else path.is_dir()
            for path in paths
        }

    def by_glob():
        return [old(glob.glob(pattern, recursive=True)) for pattern in ("**", "*/", "*/*.json", "pkg/net.py", "conf/")]

    def by_shutil():
        with tempfile.TemporaryDirectory() as out:
            shutil.copytree(".", f"{out}/copy")
            names = old(os.path.relpath(file, out) for file in files_below(out))
            return {name: of_file(os.path.join(out, name)) for name in names}

    def by_tarfile():
        with tempfile.TemporaryDirectory() as out:
            with tarfile.open(f"{out}/a.tar", "w") as archive:
                archive.add(".")
            with tarfile.open(f"{out}/a.tar") as archive:
                members = [archive.getmember(name) for name in old(archive.getnames())]
                return {
                    one.name: [archive.extractfile(one).read().hex(), one.mtime] if one.isfile() else one.isdir()
                    for one in members
                }

    def by_zipfile():
        with tempfile.TemporaryDirectory() as out, zipfile.ZipFile(shutil.make_archive(f"{out}/a", "zip")) as archive:
            return {name: archive.read(name).hex() for name in old(archive.namelist())}

    ways = [by_os, by_bytes, by_descriptors, by_entries, by_pathlib, by_glob, by_shutil, by_tarfile, by_zipfile]
    random.Random(seed).shuffle(ways)
    return {way.__name__: way() for way in ways}


def write_project(project, draw):
    names = [os.path.join(folder, name) for folder in FOLDERS for name in draw.sample(BASE_NAMES, draw.randint(1, 3))]
    project.write({name: draw.choice(["# same\n", f"# {name}\n"]) for name in names})
    project.store = type(project.store)(Path("../runs"))


def disturb(draw):
    """Edit, replace, rename and delete some files and folders."""
    for step in range(draw.randint(3, 8)):
        path = draw.choice(sorted(Path().rglob("*")) or [Path("gone")])
        action = draw.choice(["grow", "empty", "swap", "rename", "delete"])
        if not path.exists():
            return
        if action == "rename":
            path.rename(path.with_name(f"new{step}{path.suffix}"))
        elif path.is_dir():
            shutil.rmtree(path)
        elif action == "delete":
            path.unlink()
        elif action == "swap":
            path.replace(draw.choice(sorted(file for file in Path().rglob("*") if file.is_file())))
        else:
            path.write_text("an edit\n" * 99 if action == "grow" else "")


@pytest.mark.parametrize("seed", range(12))
def test_a_process_sees_the_submitted_project(project, seed):
    draw = random.Random(seed)
    write_project(project, draw)
    project.submit("true", include=["."])
    expected = view(seed)
    disturb(draw)
    assert view(seed) != expected
    with overlaid(str(project.store.snapshot_file(project.identifier))):
        assert view(seed) == expected


@pytest.mark.parametrize("seed", [12, 13])
def test_a_script_sees_the_submitted_project_without_a_warning(project, seed):
    draw = random.Random(seed)
    write_project(project, draw)
    Path("../view.py").write_text(f"{inspect.getsource(view)}\nimport json\nprint(json.dumps(view({seed})))")
    project.env["PYTHONUTF8"] = "1"
    project.submit("python ../view.py", include=["."])
    expected = subprocess.check_output(["python", "../view.py"], env=project.env, text=True, timeout=120)
    disturb(draw)
    run = project.run()
    assert json.loads(run.printed) == json.loads(expected)
    assert not [
        word for word in run.warnings.split() if word.rstrip(",").endswith(tuple(BASE_NAMES)) and "new" not in word
    ]


@pytest.mark.parametrize(
    ("change", "left"),
    [
        ("os.remove('pkg/a.json')", ["net.py"]),
        ("os.rename('pkg/a.json', 'pkg/b.json')", ["b.json", "net.py"]),
        ("os.rename('pkg', 'other'); os.rename('other', 'pkg')", ["a.json", "net.py"]),
        ("shutil.rmtree('pkg'); os.mkdir('pkg')", []),
        ("open('pkg/out.bin', 'w').close()", ["a.json", "net.py", "out.bin"]),
        ("os.mkdir('pkg/out')", ["a.json", "net.py", "out"]),
        ("open('pkg/a.json', 'r+').close()", ["a.json", "net.py"]),
    ],
)
def test_what_only_seems_to_exist_can_be_changed(project, change, left):
    train = f"import os, shutil\nassert os.path.isdir('pkg')\n{change}\nprint(*sorted(os.listdir('pkg')))"
    project.write({"train.py": train, "pkg/net.py": "", "pkg/a.json": "1"})
    project.submit("python train.py")
    shutil.rmtree("pkg")
    assert project.run().printed.split() == left


def test_a_deleted_folder_of_outputs_is_really_there_once_it_seems_so_but_no_package(project):
    project.write({"train.py": "import os, pkg.net\nprint(os.path.isdir('out'))", "out/a.yaml": "", "pkg/net.py": ""})
    project.submit("python train.py")
    shutil.rmtree("out")
    shutil.rmtree("pkg")
    run = project.run()
    assert (run.printed, run.warnings, os.listdir("out"), Path("pkg").exists()) == ("True", "", [], False)
    assert ("out" in run.notes, "pkg" in run.notes) == (True, False)


def test_walks_and_archives_do_not_bring_a_deleted_folder_back(project):
    train = "import glob, os, tarfile\ntarfile.open('../a.tar', 'w').add('conf')\n"
    train += "print(*[names for _, _, names in os.walk('conf')], *glob.glob('conf/*/*'))"
    project.write({"train.py": train, "conf/db/a.yaml": ""})
    project.submit("python train.py")
    shutil.rmtree("conf/db")
    run = project.run()
    assert (run.printed, run.notes, os.listdir("conf")) == ("[] ['a.yaml'] conf/db/a.yaml", "", [])
