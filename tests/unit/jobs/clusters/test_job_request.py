"""What a job asks SLURM for, and how it starts its ranks: GPUs, memory, setup and the ranks' Python."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from structlearn import __version__
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.clusters.rank_environment import CHOSEN_IN_JOB, check_rank_environment
from structlearn.jobs.clusters.setup_lines import checked_setup_lines
from structlearn.jobs.clusters.slurmjob import SlurmJob
from structlearn.jobs.clusters.srun_step import rank_python, srun_on_each_node, srun_prefix
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.search.halving.state import resources_key

SRUN = """[ "$1" = --mpi=list ] && echo pmi2 && exit
while [ "${1#-}" != "$1" ]; do shift; done; SLURM_PROCID=0 exec "$@" """


@pytest.fixture
def dry_run(tmp_path, monkeypatch, capsys):
    """Return what a dry run of eight runs prints, on a machine without SLURM."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))

    def run(resources, preset="", keys="", *, as_json=False):
        Path("site.yaml").write_text(f"{{mpi: pmi2, {preset}}}")
        Path("sweep.yaml").write_text(
            f"run_dir: runs\nsweep: {{seeds: 8}}\nresources: {{site: site.yaml, {resources}}}\n{keys}"
        )
        submit_sweep(Path("sweep.yaml"), [], "slurm", dry_run=True, as_json=as_json)
        return "".join(capsys.readouterr())

    return run


@pytest.mark.parametrize(
    ("keys", "option", "gpus"),
    [
        ("gpus_per_rank: 1, gpu_type: a100", "gpus-per-node=a100:2", 4),
        ("gpus_per_rank: 2, gpu_type: a100", "gpus-per-node=a100:4", 8),
        ("gpus_per_rank: 1, sbatch: {gres: true}", "gres=gpu:2", 4),
        ("gpus_per_rank: 1, gpu_type: a100, sbatch: {gpus-per-node: true}", "gpus-per-node=a100:2", 4),
        ("gpus_per_rank: 1, sbatch: {gpus_per_node: 4}", "gpus-per-node=4", 8),
        ("gpu_type: v100, sbatch: {gres: 'tmp:9G,gpu:2'}", "gres=gpu:v100:2,tmp:9G", 4),
        ("sbatch: {gres: 'gpu:a100_1g.5gb'}", "gres=gpu:a100_1g.5gb:1", 2),
        ("sbatch: {gres: 'gpumem:20'}", "gres=gpumem:20", 0),
        ("sbatch: {gpus: 'h100:6'}", "gpus=h100:6", 6),
        ("sbatch: {gpus-per-socket: 2, sockets-per-node: 2}", "gpus-per-socket=2", 8),
        ("sbatch: {tres-per-task: gres/gpu=2}", "tres-per-task=gres/gpu=2", 8),
        ("sbatch: {ntasks-per-gpu: 2}", "ntasks-per-gpu=2", 2),
    ],
)
def test_gpus_are_asked_for_once_and_counted_in_any_form(dry_run, keys, option, gpus):
    keys += ", ranks: 4, nodes: 2"
    assert re.findall(r"#SBATCH --(?!output)(.*gpu.*)", dry_run(keys)) == [option]
    assert json.loads(dry_run(keys, as_json=True))["gpu_hours"] == 8 * gpus


def test_gpus_of_the_shell_are_counted(dry_run, monkeypatch):
    monkeypatch.setenv("SBATCH_GRES", "gpu:2")
    assert "16 GPU hours" in dry_run("")


def test_gpus_that_would_be_idle_or_missing_are_named(dry_run):
    assert "stay idle" in dry_run("sbatch: {gres: gpu}", keys="compute: {device: cpu}")
    text = dry_run("", "gpu_type: a100, sbatch: {gres: true}")
    assert "jobs ask for no GPU" in text
    assert "--gres" not in text


@pytest.mark.parametrize(
    ("keys", "preset", "option"),
    [
        ("mem_gb: 1", "sbatch: {mem_per_cpu: 3G}", "mem=1024M"),
        ("sbatch: {mem-per-gpu: 3G}", "mem_gb: 1", "mem-per-gpu=3G"),
        ("sbatch: {mem-per-gpu: 3G}", "sbatch: {mem-per-cpu: 1G}", "mem-per-gpu=3G"),
        ("mem_gb: null", "sbatch: {mem-per-cpu: 1G}", "mem-per-cpu=1G"),
        ("mem_gb: 0", "mem_gb: 1", "mem=0M"),
    ],
)
def test_the_sweeps_memory_replaces_the_presets(dry_run, keys, preset, option):
    assert re.findall(r"#SBATCH --(mem.*)", dry_run(keys, preset)) == [option]


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("mem_gb: 1, sbatch: {mem-per-cpu: 1G}", "mem_gb and sbatch.mem-per-cpu"),
        ("gpu_type: a100, sbatch: {gres: 'gpu:v100:1'}", "name the type once"),
        ("ranks: 3, nodes: 2, gpus_per_rank: 1", "cannot be spread evenly"),
        ("gpu_type: 'a100:2'", "it is one model"),
        ("ranks: 2, gpus_per_rank: 1, sbatch: {gres: 'gpu:1'}", "its ranks need 2"),
        ("side_by_side: 3, sbatch: {gres: 'gpu:4'}", "cannot share evenly"),
        ("side_by_side: 2, srun: [--overlap]", "need their own devices"),
        ("srun: [-n4]", "set resources.ranks"),
        ("srun: [--image=a, shifter]", "each entry is one option"),
        ("python: module load a && python", "it is one command"),
        ("python: ''", "it is one command"),
        ("python: $(which python)", "export the value"),
        ("srun: ['--image=${IMAGE:-a}']", "export the value"),
        ("python: a 'b", "no closing quotation"),
        ("setup: ['if true; then']", "bash cannot read"),
    ],
)
def test_a_request_that_cannot_work_is_refused(dry_run, keys, message):
    with pytest.raises(ConfigError, match=message):
        dry_run(keys)


def test_a_job_asks_for_all_its_runs_and_each_step_for_one(dry_run):
    text = dry_run("side_by_side: 3, mem_gb: 1, sbatch: {gres: 'gpu:3'}, python: shifter python, srun: [--image a]")
    assert {"#SBATCH --ntasks-per-node=3", "#SBATCH --mem=3072M", "#SBATCH --array=0-2%3"} <= set(text.splitlines())
    assert "9 core hours and 9 GPU hours" in text
    assert (
        "\nsrun --ntasks=1 --nodes=1 --cpus-per-task=1 --mpi=pmi2 --kill-on-bad-exit=1 --unbuffered --gres=gpu:1 "
        "--exact --mem=1024M --job-name=RUN --ntasks-per-node=1 --image a shifter python -m structlearn.hpc.rank RUN "
    ) in text


def test_runs_of_several_ranks_side_by_side_keep_their_visible_devices(dry_run):
    text = dry_run("side_by_side: 2, ranks: 2, gpus_per_rank: 1")
    assert re.findall(r"--gpu\S+", text) == ["--gpus-per-node=4", "--gpus-per-node=2"]


@pytest.mark.parametrize("gpus", [1, 2])
def test_a_launcher_does_not_inherit_the_binding_of_one_rank(gpus):
    exported = {"SLURM_GPUS_PER_TASK": str(gpus), "SLURM_TRES_BIND": f"gres/gpu:per_task:{gpus}"}
    needs = Resources(ranks=8, nodes=2, gpus_per_rank=gpus)
    options = [word for word in srun_on_each_node(needs, exported) if "gpu" in word]
    assert options == [f"--gpus-per-task={4 * gpus}", f"--gpu-bind=per_task:{4 * gpus}"]


def test_a_login_node_needs_neither_torch_nor_the_containers_modules(dry_run, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", None)
    assert "has no torch" not in dry_run("python: shifter python", keys="model: {name: 'only_inside:build'}")
    assert "has no torch" in dry_run("")
    with pytest.raises(ConfigError, match="has no torch"):
        submit_sweep(Path("sweep.yaml"), [], "slurm", dry_run=False, as_json=False)


def test_a_teachers_module_may_be_only_in_the_container(dry_run):
    keys = "regularizers: [{name: distill, teacher: 'only_inside:build'}]"
    assert "#SBATCH" in dry_run("python: shifter python", keys=keys)
    with pytest.raises(ConfigError, match="no module 'only_inside'"):
        dry_run("", keys=keys)


@pytest.mark.parametrize(("exchange", "warns"), [("gossip", True), ("sync", False), ("auto", False)])
def test_an_exchange_that_needs_mpi_says_so_before_its_job_waits(dry_run, exchange, warns):
    assert ("needs MPI" in dry_run("ranks: 2, mpi: none", keys=f"exchange: {{name: {exchange}}}")) == warns


def test_runs_side_by_side_do_not_share_an_exported_port():
    outer = {"MASTER_PORT": "29500"}
    assert "MASTER_PORT" in SlurmJob([], Resources(), "").environment(outer)
    assert "MASTER_PORT" not in SlurmJob([], Resources(side_by_side=2), "").environment(outer)


def test_options_that_are_copied_from_a_shell_script_lose_their_quotes():
    needs = Resources(srun=('--container-mounts="$A:$A,/b:/b"', "--image 'a b'", "--comment=it's"))
    words = srun_prefix(needs, "", {"A": "/a"})
    assert words[-4:] == ["--container-mounts=/a:/a,/b:/b", "--image", "a b", "--comment=it's"]


def test_variables_are_expanded_into_single_words():
    needs = Resources(python="run $SIF ~/a sh -c 'x $SIF'", srun=("--image=${SIF}", "--mpi=pmix"))
    variables = {"SIF": "a b; $c", "HOME": "/h"}
    assert rank_python(needs, variables) == ["run", "a b; $c", "/h/a", "sh", "-c", "x $SIF"]
    words = srun_prefix(needs, "pmi2", variables)
    assert words[-2:] == ["--image=a b; $c", "--mpi=pmix"]
    assert "--mpi=pmi2" not in words
    with pytest.raises(ConfigError, match=r"\$SIF is not set in the job"):
        rank_python(needs, {})


@pytest.mark.parametrize(
    ("setup", "failing"),
    [
        (("true", "false && echo '$(echo a)'", "echo later"), "false && echo '$(echo a)'"),
        (("true\nfalse # why\ntrue",), "false # why"),
        (("if false; then", "false", "else", "true", "fi", "cat > /dev/null <<E\nfalse\nE", "true \\", "false"), None),
        (("false || true", "[ -f /none ] && . /none", "# note", "module() { false; true; }", "module"), None),
    ],
)
def test_a_failing_line_of_setup_ends_the_script_and_is_named(setup, failing):
    script = "\n".join([*checked_setup_lines(setup), "echo trained"])
    done = subprocess.run(["bash", "-c", script], capture_output=True, text=True, timeout=60, check=False)
    expected = (1, f"structlearn: resources.setup: exit code 1 from {failing}\n") if failing else (0, "trained\n")
    assert (done.returncode, done.stdout) == expected


@pytest.fixture
def check_container(fake, tmp_path):
    """Check a Python that has only these versions of structlearn and MPI."""
    fake(srun=SRUN)

    def check(version=__version__, library="", wrapper="", folder=tmp_path):
        (tmp_path / "structlearn.py").write_text(f"__version__ = {version!r}")
        mpi4py = f"class MPI:\n  Get_library_version = lambda: {library!r}\nrc = MPI"
        (tmp_path / "mpi4py.py").write_text(mpi4py if library else "raise ImportError")
        python = f"env -C {tmp_path} {wrapper} {os.path.realpath(sys.executable)} -S"
        return check_rank_environment(Resources(python=python), CHOSEN_IN_JOB, folder)

    return check


@pytest.mark.parametrize(("library", "plugin"), [("MPICH 4", "pmi2"), ("Open MPI 5", "none"), ("", "")])
def test_the_plugin_is_that_of_the_containers_library_if_srun_has_it(check_container, library, plugin):
    assert check_container(library=library) == plugin


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ({"version": "0.0.1"}, f"has structlearn 0.0.1, but the job has {__version__}"),
        ({"wrapper": "-i"}, "hides the job's variables"),
        ({"wrapper": "no-such-runtime"}, "does not start structlearn: env: .no-such-runtime"),
        ({"folder": Path("/not/mounted")}, "cannot write into /not/mounted"),
    ],
)
def test_a_container_that_does_not_fit_is_named(check_container, fault, message):
    with pytest.raises(RunError, match=message):
        check_container(**fault)


def test_the_stored_key_of_resources_stays_valid():
    assert resources_key(Resources()) == "d39c0b8388cf"
    assert resources_key(Resources(side_by_side=2)) != resources_key(Resources())
