"""The copy changes nothing for a project's outputs, its data and its shell scripts."""

import copy
import inspect
import io
import os
import pickle
import re
import shutil
import socket
import subprocess
import sys
from collections import Counter
from pathlib import Path

import cloudpickle
import pytest

from structlearn.hpc.code_copy.overlay import overlaid, overlay_variables
from structlearn.hpc.comm import pmi_relay
from structlearn.hpc.comm.deadlines import Watchdog
from structlearn.hpc.files.host_markers import marking_host

WAIT = "print(flush=True); input()\n"


def test_a_file_that_runs_share_is_read_as_it_is_while_one_of_them_is_going(project):
    train = "import sys\nold = open('results.json').read()\nopen('results.json', 'w').write(old + 'a')\n"
    train += f"{WAIT}old = open('results.json').read()\nopen('results.json', 'w').write(old + 'b')\n{WAIT}"
    project.write({"train.py": train, "results.json": ""})
    project.submit("python train.py")
    with project.start() as first:
        first.stdout.readline()
        project.run()
        first.stdin.write("\n")
        first.stdin.flush()
        first.stdout.readline()
        assert project.run().warnings == ""
    assert Path("results.json").read_text() == "aabbab"


@pytest.mark.parametrize(
    ("command", "remove"),
    [("python train.py", "shutil.rmtree('out')"), ("sh -c 'OUT=out; rm -rf $OUT/ other; python train.py'", "pass")],
    ids=["python", "shell"],
)
def test_outputs_that_a_run_has_removed_stay_gone(project, command, remove):
    train = f"import os, shutil\nif os.path.exists('out'): {remove}\nprint(os.path.exists('out/a.yaml'))\n"
    train += "try: open('out/b.json')\nexcept FileNotFoundError: print('gone')"
    project.write({"train.py": train, "out/a.yaml": "", "out/b.json": ""})
    project.submit(command)
    for _ in range(2):
        run = project.run()
        is_shell = command.startswith("sh")  # then the user may as well have removed them
        assert (run.printed, bool(run.warnings), "code.exclude" in run.warnings) == ("False gone", is_shell, is_shell)


def test_outputs_that_a_shell_has_removed_stay_gone_for_a_run_that_begins_meanwhile(project):
    project.write({"train.py": "import os\nprint(os.path.exists('out/a.yaml'), flush=True); input()", "out/a.yaml": ""})
    project.submit("sh -c 'rm -rf out; python train.py'")
    with project.start() as first:
        assert first.stdout.readline().strip() == project.run().printed == "False"


@pytest.mark.parametrize(
    "write", ["open('all.json', 'w').write(old)", "open('new', 'w').write(old); os.replace('new', 'all.json')"]
)
def test_a_newer_file_that_a_run_overwrites_after_reading_the_copy_is_kept(project, write):
    project.write({"train.py": f"import os\nold = open('all.json').read()\n{write}", "all.json": "1"})
    project.submit("python train.py")
    project.write({"all.json": "from another sweep"})
    assert "all.json" in project.run().warnings
    assert project.run().warnings == ""
    assert [file.read_text() for file in Path("runs").glob("*/logs/overwritten/*")] == ["from another sweep"]


def test_a_runs_folder_does_not_grow_with_the_workers_of_each_epoch(project):
    train = "import os, sys\nfor epoch in range(int(sys.argv[1])):\n"
    train += "    if not os.fork():\n        open('data/a.txt'); os._exit(0)\n    os.wait()"
    project.write({"train.py": train, "data/a.txt": ""})
    for epochs in (1, 41):
        project.submit(f"python train.py {epochs}")
        assert project.run().warnings == ""
    short, long = (
        sum(file.stat().st_size for file in logs.parent.rglob("*") if file.is_file())
        for logs in sorted(Path("runs").glob("*/logs"))
    )
    assert long - short < 40, "less than a byte for each epoch: only the ids of processes may be longer"


@pytest.mark.parametrize("first_line", ["#!/bin/sh -", "#!/bin/bash --", "#!/usr/bin/env bash"])
def test_a_shell_script_keeps_its_options_its_input_and_its_helpers(project, first_line):
    script = f'{first_line}\nset -eu\n. "$(dirname "$0")/lib.sh"\nread line\n[ -n "$line" ] && exit 3\necho "$V" "$0"'
    project.write({"run.sh": script, "lib.sh": "V=1"})
    Path("run.sh").chmod(0o755)
    expected = subprocess.check_output("./run.sh", input="\n", text=True).split()
    project.submit("./run.sh")
    run = project.run()
    assert (run.printed.split(), run.warnings) == (expected, "")


@pytest.mark.parametrize("again", ['exec "$0" again', 'exec bash "${BASH_SOURCE[0]}" again'])
def test_a_shell_script_that_starts_itself_again_is_named_after_an_edit(project, again):
    script = f'#!/bin/bash\n[ -n "$1" ] || {again}\necho 1'
    project.write({"run.sh": script})
    Path("run.sh").chmod(0o755)
    project.submit("bash ./run.sh")
    assert project.run().warnings == ""
    project.write({"run.sh": script.replace("echo 1", "echo 9")})
    run = project.run()
    assert (run.printed, "run.sh" in run.warnings) == ("9", True)


def test_the_helper_processes_of_a_rank_count_as_no_programs_of_the_user(project):
    project.submit("python train.py")
    with overlaid(str(project.store.snapshot_file(project.identifier)), "runs/journal") as overlay:
        with Watchdog(60, "too late"), marking_host(Path("runs")):
            ours, theirs = socket.socketpair()
            with ours, theirs:
                relay = pmi_relay._start_relay(theirs.fileno(), theirs.fileno())
            os.waitpid(relay, 0)
        subprocess.run(["true"], check=True, timeout=60)
    assert [program["words"] for program in overlay.project.journal.events("program")] == [["true"]]


def test_annotations_beside_a_script_are_no_code(project):
    train = "import glob\nfor file in glob.glob('labels/*.json'): open(file)"
    project.write({f"labels/{index}.json": "" for index in range(201)} | {"labels/make.py": "", "train.py": train})
    project.submit("python train.py")
    run = project.run()
    assert (run.files.keys(), run.warnings) == ({"train.py"}, "")


def test_a_log_that_a_pipe_writes_gives_no_warning(project):
    project.write({"run.sh": "python train.py | tee log.txt", "log.txt": "old"})
    project.write({"train.py": f"print(1, flush=True)\n{WAIT}"})
    project.submit("sh run.sh", include=["log.txt"])
    assert [project.run(meanwhile={}).warnings for _ in range(2)] == ["", ""]


def describe_functions():
    dill = pytest.importorskip("dill")
    functions = [open, io.open, io.open_code, os.open, os.stat, os.lstat, os.fstat, os.access, os.listdir, os.scandir]
    abilities = (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks, os.supports_effective_ids)
    return [
        (
            [module.dumps(function) for module in (pickle, dill, cloudpickle)],
            (pickle.loads(pickle.dumps(function)) is function, copy.deepcopy(function) is function, function is open),
            (hash(function), repr(function), [function in ability for ability in abilities]),
            (function.__module__, function.__qualname__, function.__doc__, function.__self__),
            (inspect.isbuiltin(function), inspect.isfunction(function), inspect.signature(function)),
            type("Holder", (), {"function": function})().function is function,
        )
        for function in functions
    ]


def test_the_replaced_functions_pickle_hash_bind_and_introspect_as_the_originals(project):
    project.write({"train.py": ""})
    project.submit("python train.py")
    expected, original = describe_functions(), open
    with overlaid(str(project.store.snapshot_file(project.identifier))):
        assert open is not original
        assert describe_functions() == expected
    assert open is original


@pytest.mark.needs("strace")
def test_data_costs_no_further_system_call(project):
    train = """
import os, pathlib
def read(samples):
    for sample in samples:
        for name in ("x.jpg", "config.json", "label.yaml"):
            os.stat(f"data/{sample}/{name}")
            open(f"data/{sample}/{name}", "rb").close()
            pathlib.Path(f"linked/{sample}/{name}").read_bytes()
        os.listdir(f"data/{sample}")
read(range(50))
os.access("begin", 0)
read(range(50, 60))
os.access("end", 0)
"""
    project.write({"train.py": train, "config.json": ""})
    Path("data").mkdir()
    Path("linked").symlink_to("data")
    project.submit("python train.py")
    project.write(
        {f"data/{index}/{name}": "1" for index in range(60) for name in ("x.jpg", "config.json", "label.yaml")}
    )
    counts = []
    for variables in ({}, overlay_variables({}, str(project.store.snapshot_file(project.identifier)), "runs/journal")):
        words = [shutil.which("strace"), "-e", "trace=%file,%desc", "-o", "../calls", sys.executable, "train.py"]
        subprocess.run(words, env=variables, check=True, timeout=300)
        calls = Path("../calls").read_text().partition('"begin"')[2].partition('"end"')[0]
        counts.append(Counter(re.findall(r"(?m)^(?!mmap)\w+", calls)))
    assert counts[0]["openat"] == 10 * 7
    assert counts[1] == counts[0]
