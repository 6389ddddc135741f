"""Files of users that are called as parts of structlearn are, and programs that know its modules by their old names."""

import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name

import pytest

from structlearn._compat.old_names import MOVED_MODULES, RENAMED_ATTRIBUTES

ROOT = Path(__file__).parents[2]
RELEASED = {
    "analysis": """
        curves draw experiment figures formats groups load page places provenance read report rows schema style
        tables widths
    """,
    "hpc": """
        alone alrao channel checkpoint clock comm communicator config cutting data device engine errors evaluate
        exchange export failure flat hdf5 heartbeat lock losses mean merge mpi network objective optimizer
        output penalties pointers progress pruning rank record regularizers run schedule seeding shrink signals
        state summary survive tensorfile tree ulfm versions watch watchdog
    """,
    "hpc.config": """
        check data devices explain files folder launcher model peek peers penalties pruning read regularizers
        root sizes training types yamls
    """,
    "hpc.data": """
        augment cifar dataset digits feed idx order prefetch splits svhn tables tabular text
    """,
    "hpc.exchange": """
        agenda agreement base buckets carry contents desk downpour easgd form gossip instep mass master matrices
        none pace peers persyn post replay simulator sketch slices star survey sync traffic wire
    """,
    "jobs": """
        attempts clean cli clusters collect collected controller doctor export launch local machine origin
        partitions probe queues resources retry runner site slurm slurmjob states status submit sweep
        sweepfolder tokens train trial verdict watch
    """,
}
"""Modules that programs may know, by package."""
QUEUED = (
    b"ccopy_reg\n_reconstructor\np0\n(cjobs.slurmjob\nSlurmJob\np1\nc__builtin__\nobject\np2\nNtp3\nRp4\n(dp5\nVrun_dirs\n"
    b"p6\n(lp7\ncpathlib\nPosixPath\np8\n(Vsweep\np9\nVa\np10\ntp11\nRp12\nasVresources\np13\ng0\n(cjobs.resources\n"
    b"Resources\np14\ng2\nNtp15\nRp16\n(dp17\nVsbatch\np18\n(dp19\nsVranks\np20\nI2\nsVnodes\np21\nI1\n"
    b"sVcpus_per_rank\np22\nI1\nsVgpus_per_rank\np23\nI0\nsVmem_gb\np24\nNsVtimeout_min\np25\nI60\nsVsignal_s\np26\n"
    b"I120\nsVparallel\np27\nI256\nsVpack\np28\nI1\nsVpartition\np29\nNsVaccount\np30\nNsVqos\np31\nNsVconstraint\n"
    b"p32\nNsVmpi\np33\nNsVsetup\np34\n(tsbsg33\nVpmi2\np35\nsb."
)
"""What submitit keeps of a job that was submitted when the module was called `jobs.slurmjob`."""
SWEEP = """
run_dir: sweep
epochs: 1
data: {name: digits, batch_size: 64}
model: {name: mlp, widths: [8]}
resources: {ranks: 2}
sweep: {seeds: 1}
"""
CLASHES = {
    "files": ["jobs.py", "hpc.py", "analysis.py"],
    "packages": ["jobs/__init__.py", "hpc/__init__.py", "analysis/__init__.py"],
    "folders": ["jobs/mine.py", "hpc/mine.py", "analysis/mine.py"],
}


@pytest.fixture
def python(cold, tmp_path):
    """Run Python in an empty folder, as a user does: where the checkout is, is known by the installation alone."""
    env = {key: value for key, value in cold.items() if key != "PYTHONPATH"}

    def run(*line, **variables):
        done = subprocess.run(
            [sys.executable, *line],
            cwd=tmp_path,
            env=env | variables,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


def make(folder, names):
    """Put empty files into a user's folder."""
    for name in names:
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).touch()


@pytest.mark.slow
@pytest.mark.parallel
def test_what_users_call_their_files_stops_no_command(python, tmp_path) -> None:
    """Each process of it starts in the user's folder: the command, the one that starts jobs, a job's, and ranks."""
    make(tmp_path, ["jobs.py", "hpc/__init__.py", "analysis/__init__.py"])
    (tmp_path / "sweep.yaml").write_text(SWEEP)
    python("-m", "structlearn.jobs", "submit", "sweep.yaml", "--cluster", "local", PYTHONPATH=".")
    wait = """
import pathlib, sys, time
from structlearn.analysis import load
while not any(status.read_text().count('"done"') for status in pathlib.Path("sweep").glob("*/status.json")):
    time.sleep(0.1)
print(load("sweep").runs["state"].tolist())
"""
    assert python("-c", wait, PYTHONPATH=".") == "['done']\n"


@pytest.mark.parametrize("names", CLASHES.values(), ids=CLASHES)
def test_what_users_call_their_files_is_what_they_import(python, names, tmp_path) -> None:
    make(tmp_path, names)
    modules = [name.removesuffix(".py").removesuffix("/__init__").replace("/", ".") for name in names]
    program = f"import structlearn.analysis, {', '.join(modules)}; print({'.__file__, '.join(modules)}.__file__)"
    assert [Path(found) for found in python("-c", program).split()] == [tmp_path / name for name in names]


@pytest.mark.parametrize("names", CLASHES.values(), ids=CLASHES)
def test_what_is_missing_in_a_users_package_is_not_taken_from_ours(python, names, tmp_path) -> None:
    make(tmp_path, names)
    program = """
for name in ("jobs.cli", "hpc.errors", "analysis.load"):
    try:
        __import__(name)
    except ModuleNotFoundError as error:
        print(error.name)
"""
    assert python("-c", program).split() == ["jobs.cli", "hpc.errors", "analysis.load"]


def test_every_module_that_moved_is_where_the_table_says() -> None:
    assert {old for old, new in MOVED_MODULES.items() if find_spec(new) is None} == set()
    for old, new in MOVED_MODULES.items():
        if old.startswith("structlearn.") and not hasattr(import_module(new), "__path__"):
            assert import_module(old) is import_module(new), old


def test_every_renamed_attribute_keeps_its_old_name() -> None:
    for path, names in RENAMED_ATTRIBUTES.items():
        module = import_module(path)
        for old, new in names.items():
            assert getattr(module, old) is resolve_name(new if ":" in new else f"{path}:{new}"), (path, old)


def test_a_moved_module_is_an_attribute_of_its_old_package(python) -> None:
    program = """
import structlearn.alrao
assert structlearn.alrao.network.Alrao is structlearn.alrao.Alrao
assert structlearn.units is structlearn.unit_table
assert not hasattr(structlearn.alrao, "nothing")
from structlearn.training.training import *
assert prepare is structlearn.prepare and Training is structlearn.Training
"""
    python("-c", program)


@pytest.mark.parametrize("folder", ["elsewhere", "the clone"])
def test_a_module_is_found_by_its_old_name_and_loaded_once(python, folder) -> None:
    names = [f"{package}.{name}" for package, text in RELEASED.items() for name in text.split()]
    program = f"""
import os
import sys
from importlib import import_module
if {folder == "the clone"}:
    sys.path.insert(0, {str(ROOT)!r})
for name in {names}:
    module = import_module(name)
    assert module.__name__.startswith("structlearn.") or module.__path__ == [], name
modules = {{id(module): module for module in sys.modules.values() if getattr(module, "__path__", None) != []}}
files = [os.path.realpath(module.__file__) for module in modules.values() if getattr(module, "__file__", None)]
ours = [file for file in files if file.startswith({str(ROOT)!r}) and "site-packages" not in file]
assert len(ours) == len(set(ours)) > {len(names)} - 10
"""
    python("-c", program)


@pytest.mark.parametrize("folder", ["elsewhere", "the clone"])
def test_what_a_package_offers_is_not_hidden_by_its_modules(python, folder) -> None:
    program = f"""
import sys
if {folder == "the clone"}:
    sys.path.insert(0, {str(ROOT)!r})
from analysis.load import Records
from analysis import *
import analysis
import structlearn.analysis
assert load is analysis.load is structlearn.analysis.load
assert analysis.RecordError is RecordError
import structlearn.hpc.comm.world
from hpc import comm
assert comm.connect_ranks
"""
    python("-c", program)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("hpc.rank", "hpc.rank"),
        ("jobs", "jobs"),
        ("jobs.runner", "jobs.clusters.local_runner"),
        ("analysis", "analysis"),
        ("structlearn.jobs.clusters.runner", "jobs.clusters.local_runner"),
    ],
)
def test_a_program_starts_by_its_old_name(python, old, new) -> None:
    """Those of a queue that was filled before an upgrade do."""
    program = """
import subprocess, sys
for name in sys.argv[1:]:
    done = subprocess.run([sys.executable, "-m", name], capture_output=True, text=True)
    print([done.returncode, done.stdout, done.stderr.splitlines()[-1:]])
"""
    said, expected = python("-c", program, old, f"structlearn.{new}").splitlines()
    assert said == expected
    assert "No module named" not in said


def test_a_job_that_was_queued_under_the_old_names_is_understood(python) -> None:
    program = f"import pickle; job = pickle.loads({QUEUED!r}); print(type(job), job.run_dirs, job.resources.ranks)"
    assert python("-c", program) == "<class 'structlearn.jobs.clusters.slurmjob.SlurmJob'> [PosixPath('sweep/a')] 2\n"


def test_a_name_that_never_was_is_not_found(python) -> None:
    program = """
for name in ("hpc.nothing", "jobs.cli.nothing", "analysis.nothing.more"):
    try:
        __import__(name)
    except ModuleNotFoundError as error:
        print(error)
"""
    assert [line.split(";")[0] for line in python("-c", program).splitlines()] == [
        "No module named 'hpc.nothing'", "No module named 'jobs.cli.nothing'", "No module named 'analysis.nothing'",
    ]  # fmt: skip
