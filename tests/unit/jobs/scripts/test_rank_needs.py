"""A script of one rank starts as by hand, unless it cannot start without a launcher's variables."""

import json
from pathlib import Path

import pytest
import torch.distributed as dist

from structlearn.jobs.scripts.launch_file import ScriptLaunch
from structlearn.jobs.scripts.rank_needs import failed_for_rank_variables
from structlearn.jobs.scripts.rank_variables import lone_environment
from structlearn.jobs.sweep.file.expansion import load_sweep

START = "dist.init_process_group('nccl')"


@pytest.fixture
def expand(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def load(script, command="python train.py", **keys):
        Path("train.py").write_text(script)
        Path("sweep.yaml").write_text(json.dumps({"run_dir": "runs", "command": command, **keys}))
        return load_sweep(Path("sweep.yaml")).runs[0]

    return load


@pytest.mark.parametrize(
    ("script", "is_needed"),
    [
        ("Accelerator()", False),
        (f"if int(os.environ.get('RANK', -1)) != -1: {START}", False),
        (f"if 'RANK' in os.environ: {START}\nelif 'SLURM_PROCID' in os.environ: {START}", False),
        (f"if os.getenv('LOCAL_RANK'): {START}", False),
        (f"if all(name in os.environ for name in ('RANK', 'WORLD_SIZE')): {START}", False),
        ("try: rank = os.environ['RANK']\nexcept KeyError: rank = None", False),
        ("assert 'RANK' not in os.environ", False),
        (f"def setup():\n if 'RANK' not in os.environ: return\n {START}\nsetup()", False),
        (f"def init_distributed():\n if 'RANK' in os.environ: {START}\ninit_distributed()", False),
        (f"def setup(): {START}\nif 'RANK' in os.environ: setup()", False),
        (START, True),
        (f"{START}\nif os.environ.get('RANK') == '0': print()", True),
        (f"def main():\n device = os.getenv('LOCAL_RANK', -1)\n {START}\nif __name__ == '__main__': main()", True),
        ("device = os.environ['LOCAL_RANK']", True),
        ("device = int(os.getenv('LOCAL_RANK'))", True),
        (f"rank = int(os.environ.get('RANK', 0))\n{START}", True),
        (f"if 'RANK' not in os.environ: sys.exit('use torchrun')\n{START}", True),
    ],
)
def test_one_rank_gets_the_variables_only_if_it_needs_them(expand, script, is_needed):
    assert expand(script).launch.rank_variables is is_needed


def test_imports_modules_and_shell_scripts_are_followed(expand):
    Path("helpers.py").write_text(START)
    Path("run.sh").write_text('python train.py "$@"')
    for command in ("python train.py", "python -m train", "sh run.sh", "sh -c 'python train.py'"):
        assert [expand(script, command).launch.rank_variables for script in ("import helpers", "")] == [True, False]
    assert expand("", "sh -c 'echo $RANK'").launch.rank_variables
    assert not expand("", """sh -c '[ -n "$RANK" ] && echo $RANK'""").launch.rank_variables


@pytest.mark.parametrize("keys", [{"launcher": "torchrun"}, {"launcher": "srun"}, {"resources": {"ranks": 2}}])
def test_a_named_launcher_and_several_ranks_have_the_variables(expand, keys):
    assert expand("", **keys).launch.rank_variables


@pytest.mark.parametrize(("state", "is_kept"), [("stopped", True), ("failed", False)])
def test_a_run_that_has_trained_with_the_variables_keeps_them(expand, state, is_kept):
    run = expand("")
    run.freeze()
    run_dir = Path(run.config["run_dir"])
    (run_dir / "launch.json").write_text(json.dumps({"words": run.launch.words, "working_dir": "."}))
    (run_dir / "status.json").write_text(json.dumps({"state": state}))
    run.freeze()
    assert ScriptLaunch.read(run_dir).rank_variables is is_kept


def test_a_step_of_slurm_looks_like_its_batch_script():
    job = {"SLURM_JOB_ID": "7", "SLURM_CPUS_PER_TASK": "2", "CUDA_VISIBLE_DEVICES": "0"}
    step = dict.fromkeys(["SLURM_PROCID", "SLURM_NTASKS", "SLURM_STEP_ID", "PMI_RANK", "PMIX_RANK", "RANK"], "0")
    assert lone_environment(job | step) == job


@pytest.mark.parametrize(
    ("output", "is_for_them"),
    [
        ("KeyError: 'LOCAL_RANK'", True),
        ("run.sh: line 3: WORLD_SIZE: unbound variable", True),
        ("RuntimeError: start this with torchrun", True),
        ("LOCAL_RANK: 0 - CUDA_VISIBLE_DEVICES: [0]\nKilled", False),
        ("no RANK, so I run alone\nTraceback (most recent call last):\nZeroDivisionError", False),
        ("KeyError: 'LORA_RANK'", False),
    ],
)
def test_only_an_error_about_the_variables_asks_for_them(output, is_for_them):
    assert failed_for_rank_variables(output.splitlines()) is is_for_them


@pytest.mark.parametrize("call", [lambda: dist.init_process_group("gloo"), dist.get_rank], ids=["start", "use"])
def test_the_errors_of_torch_ask_for_the_variables(call, monkeypatch):
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(ValueError, match=r"(?i)initializ") as error:
        call()
    assert failed_for_rank_variables([str(error.value)])
