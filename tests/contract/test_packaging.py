"""What a new user runs first works: the distributions outside the checkout, and ``make demo``."""

import json
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
import venv
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PYTHON_VERSION = (ROOT / ".python-version").read_text(encoding="utf-8").strip()
NOT_SOURCES = shutil.ignore_patterns(".*", "__pycache__", "*.egg-info")


def run(*command: str | Path, cwd: Path, env: dict[str, str]) -> str:
    done = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def copy_makefile(folder: Path) -> None:
    for name in ("Makefile", "pyproject.toml", "constraints.txt", ".python-version"):
        shutil.copy(ROOT / name, folder)


def build(kind: str, source: Path, env: dict[str, str]) -> Path:
    run(sys.executable, "-c", f"from setuptools import build_meta as b; b.build_{kind}('dist')", cwd=source, env=env)
    (built,) = (source / "dist").iterdir()
    return built


@pytest.mark.slow
def test_the_sdist_builds_a_complete_wheel_that_trains(cold: dict[str, str], tmp_path: Path) -> None:
    env = {key: value for key, value in cold.items() if key != "PYTHONPATH"}
    source = tmp_path / "source"
    for name in ("structlearn", "hpc", "jobs", "analysis"):
        shutil.copytree(ROOT / name, source / name, symlinks=True, ignore=NOT_SOURCES)
    for path in filter(Path.is_file, ROOT.iterdir()):
        shutil.copy(path, source)
    expected = shutil.copytree(source / "structlearn", tmp_path / "expected" / "structlearn")  # follows the links

    sdist = build("sdist", source, env)
    with tarfile.open(sdist) as contents:
        assert all(member.isfile() or member.isdir() for member in contents)
    run("tar", "xf", sdist, cwd=tmp_path, env=env)
    wheel = build("wheel", next(tmp_path.glob("structlearn-*")), env)
    with zipfile.ZipFile(wheel) as archive:
        names = {name for name in archive.namelist() if not name.startswith("structlearn-")}
        assert not [name for name in archive.namelist() if name.endswith(".pth")], "it would run in every Python"
        metadata = archive.read(next(name for name in archive.namelist() if name.endswith("/METADATA"))).decode()
    files = {path.relative_to(expected.parent).as_posix() for path in expected.rglob("*") if path.is_file()}
    assert names == files
    assert "](" not in metadata, "a package index cannot resolve relative links"

    venv.create(tmp_path / "venv", symlinks=True)
    python = tmp_path / "venv" / "bin" / "python"
    install = ("install", "--quiet", "--no-index", "--no-deps", "--no-compile", "--disable-pip-version-check")
    run(sys.executable, "-m", "pip", "--python", python, *install, wheel, cwd=tmp_path, env=env)
    (packages,) = tmp_path.glob("venv/lib/*/site-packages")
    # A plain path gives the dependencies, without the .pth files there that would import the checkout.
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"), encoding="utf-8")
    env["LD_LIBRARY_PATH"] = str(Path(sys.prefix, "lib"))  # the MPI library is not in site-packages
    work = tmp_path / "work"
    work.mkdir()
    found = run(python, "-c", "import structlearn.hpc; print(structlearn.hpc.__file__)", cwd=work, env=env)
    assert Path(found.strip()) == packages / "structlearn" / "hpc" / "__init__.py"
    train = ("train", ROOT / "examples" / "demo.yaml", "--epochs", "3", "--progress", "none", "--json")
    assert json.loads(run(python.with_name("structlearn"), *train, cwd=work, env=env))["test_accuracy"] > 0.8


@pytest.mark.slow
@pytest.mark.parallel
def test_make_demo_shrinks_a_model_on_two_ranks_and_reports(environment: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "examples").mkdir()
    shutil.copy(ROOT / "examples" / "demo.yaml", tmp_path / "examples")
    installed = ("DEMO_INSTALLED=", f"VENV={sys.prefix}")  # use this environment as it is
    output = run("make", "-f", ROOT / "Makefile", "demo", *installed, cwd=tmp_path, env=environment)
    assert "2 ranks on" in output
    assert "auto: chose the learning rate" in output
    assert 0.095 <= float(re.search(r"([\d.]+) of the uncut model", output)[1]) <= 0.1
    assert float(re.search(r"test accuracy +([\d.]+) %", output)[1]) > 96
    assert "units of each layer" in (tmp_path / "runs/demo/report/index.html").read_text(encoding="utf-8")


def test_make_demo_installs_what_it_runs_and_make_test_the_rest(cold: dict[str, str], tmp_path: Path) -> None:
    copy_makefile(tmp_path)
    env = {"PATH": cold["PATH"]}  # without the variables of the make that runs the tests

    def extras(target: str) -> list[str]:
        return re.findall(r'-e "\.\[(.*)\]"', run("make", "--dry-run", target, cwd=tmp_path, env=env))

    assert extras("demo") == ["mpich,analysis"]
    (tmp_path / ".venv").mkdir()
    (tmp_path / ".venv" / ".installed-demo").touch()
    assert extras("demo") == []
    assert extras("test") == ["all"]


def make_without_python(target: str, folder: Path, programs: dict[str, str]) -> subprocess.CompletedProcess[str]:
    """Run a target with nothing on the path but these shell scripts."""
    copy_makefile(folder)
    for name, script in programs.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"#!/bin/sh\n{script}\n", encoding="utf-8")
        path.chmod(0o755)
    command, env = [shutil.which("make"), target], {"PATH": str(folder / "bin")}
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize("target", ["demo", "test", "lowest", "wheel"])
def test_make_takes_the_python_of_the_version_file_and_not_python3(target: str, tmp_path: Path) -> None:
    logs = 'echo "${0##*/} $1 $2" >> calls'
    make_without_python(target, tmp_path, {"bin/python3": logs, f"bin/python{PYTHON_VERSION}": logs})
    calls = (tmp_path / "calls").read_text(encoding="utf-8").splitlines()
    assert f"python{PYTHON_VERSION} -m venv" in calls
    assert not [call for call in calls if call.startswith("python3 ")]


@pytest.mark.parametrize("target", ["demo", "test", "lowest", "wheel"])
def test_make_says_how_to_get_a_missing_python_and_installs_nothing(target: str, tmp_path: Path) -> None:
    done = make_without_python(target, tmp_path, {"bin/python3": f'exec {sys.executable} "$@"'})
    assert done.returncode != 0
    assert f"install {PYTHON_VERSION}" in done.stderr
    assert not list(tmp_path.glob(".venv*"))


@pytest.mark.parametrize("version", [(3, 11, 7), (3, 99, 0)])
def test_make_leaves_an_environment_of_another_python_alone(version: tuple[int, ...], tmp_path: Path) -> None:
    other = f'exec {sys.executable} -S -c "import sys; sys.version_info = {version}; $2"'  # -S: it has no packages
    done = make_without_python("demo", tmp_path, {".venv/bin/python": other, ".venv/bin/pip": "true"})
    assert done.returncode != 0
    assert "Delete .venv" in done.stderr
    assert "pip install" not in done.stdout
    assert (tmp_path / ".venv" / "bin" / "python").exists()


def test_the_package_and_the_workflow_ask_for_the_python_of_the_version_file() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert project["requires-python"] == f">={PYTHON_VERSION}"
    for name in (".github/workflows/ci.yml", "examples/sites/structlearn.def"):
        assert set(re.findall(r"python:([\d.]+)", (ROOT / name).read_text(encoding="utf-8"))) == {PYTHON_VERSION}
