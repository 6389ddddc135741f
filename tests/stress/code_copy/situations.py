"""Submit a project in each of 25 ordinary situations, edit it, run it, and judge the result.

python -m tests.stress.code_copy.situations [NAME ...]
"""

import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.unit.hpc.code_copy.conftest import Project

WAIT = "print(flush=True); input()\n"
GIT = "git -c user.name=A -c user.email=a@example.org -c protocol.file.allow=always"
COMMIT = f"git init -q && git add -A && {GIT} commit -qm one"
EDIT = "echo 'V = 99' > model.py"
REFUSE = {"GIT_TEST_ASSUME_DIFFERENT_OWNER": "1", "GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_NOSYSTEM": "1"}


@dataclass
class Situation:
    """A project with `model.py`, in which `train.py` imports that module and goes on with `train`.

    Attributes:
        train: it prints 1 if the run has got what was submitted.
        files: further files.
        setup: shell commands before the submission.
        edit: shell commands while the run is queued.
        meanwhile: files that are written or removed once the run has printed a line.
        command: the run's command.
        root: the directory of the submission.
        has_commit: whether the record must have one.
        needs: a program or a module, without which the situation is not run.
        variables: the environment of the submission.
        at_fault: a file that the run may have got in another version, so that a warning of it is true.
    """

    train: str = "print(model.V)"
    files: dict[str, str] = field(default_factory=dict)
    setup: str = COMMIT
    edit: str = EDIT
    meanwhile: dict[str, str | None] | None = None
    command: str = "python train.py"
    root: str = "."
    has_commit: bool = True
    needs: str = "git"
    variables: dict[str, str] = field(default_factory=dict)
    at_fault: str = ""


TORCH = """import torch, net
compiled = torch.compile(net.scale, backend="eager")
print(int(compiled(torch.ones(())) * net.scale(torch.ones(()))))"""
NET = "def scale(x):\n    return x * 1"
HYDRA = """import hydra
@hydra.main(config_path="conf", config_name="main", version_base=None)
def main(config):
    print(config.db.v)
main()"""
SPAWN = """import multiprocessing
def value():
    return model.V
if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        print(pool.apply(value))"""
LIGHTNING = """from lightning.pytorch.loggers import CSVLogger
import os, torch
logger = CSVLogger(".")
logger.log_hyperparams({"v": model.V})
logger.save()
torch.save(1, os.path.join(logger.log_dir, "last.pt"))
print(model.V)"""
DATASETS = """import datasets, os
datasets.disable_progress_bars()
def load(row):
    open("../mapped", "a").write("1")
    return {"text": open(row["file"]).read()}
datasets.load_dataset("json", data_files="data/index.jsonl")["train"].map(load)
print(open("../mapped").read())"""
TAR = """import shutil, tarfile
print(tarfile.open(shutil.make_archive("../sources", "gztar", ".", "nets")).extractfile("nets/a.py").read().decode())"""
MANY = """import glob
files = glob.glob("data/*/*.txt")
print(len(files) // 100_000 * min(len(open(file).read()) for file in files))"""
MAKE_MANY = """import os
for folder in range(1000):
    os.makedirs(f"data/{folder}")
    open(f"data/{folder}/0.txt", "w").write("1")
    for name in range(1, 100):
        os.link(f"data/{folder}/0.txt", f"data/{folder}/{name}.txt")"""

SITUATIONS = {
    "plain": Situation(),
    "src-layout": Situation(
        "import importlib.resources, sys\nsys.path.insert(0, 'src')\n"
        "print((importlib.resources.files('pkg') / 'v.txt').read_text())",
        {"src/pkg/__init__.py": "", "src/pkg/v.txt": "1"},
        edit="mv src/pkg src/renamed",
    ),
    "hydra": Situation(
        HYDRA,
        {"conf/main.yaml": "defaults: [{db: a}]", "conf/db/a.yaml": "v: 1"},
        edit="echo 'v: 99' > conf/db/a.yaml; mv conf configs",
        needs="hydra",
    ),
    "submodule": Situation(
        "import lib.part\nprint(lib.part.V)",
        {"../other/part.py": "V = 1"},
        f"(cd ../other && {COMMIT}) && git init -q && {GIT} submodule -q add ../other lib && {COMMIT}",
        "echo 'V = 99' > lib/part.py",
    ),
    "worktree": Situation(setup=f"{COMMIT} && git worktree add -q ../tree", root="../tree"),
    "sparse-checkout": Situation(files={"far/a.py": ""}, setup=f"{COMMIT} && git sparse-checkout set near"),
    "lfs": Situation(
        "print(model.V * len(open('weights.bin').read()))",
        {"weights.bin": "1"},
        f"git init -q && git lfs install --local && git lfs track '*.bin' && {COMMIT}",
        needs="git-lfs",
    ),
    "non-ascii": Situation(
        "import größe\nprint(größe.V * int(open('数据 1.yaml').read()))",
        {"größe.py": "V = 1", "数据 1.yaml": "1"},
        edit="echo 'V = 99' > größe.py; rm '数据 1.yaml'",
    ),
    "no-git-on-nodes": Situation(
        "import shutil\nprint(shutil.which('git') or model.V)", command="env PATH=../bin python train.py"
    ),
    "no-git-with-venv": Situation(
        setup="python -m venv --without-pip env", command="env/bin/python train.py", has_commit=False
    ),
    "pandas": Situation(
        "import pandas\nprint(pandas.read_json('a.json').v[0] * pandas.read_csv('data/b.csv').v[0])",
        {"a.json": '{"v": [1]}', "data/b.csv": "v\n1"},
        edit="rm a.json",
        needs="pandas",
    ),
    "torch-compile": Situation(
        TORCH, {"net.py": NET}, edit="echo 'def scale(x): return x * 99' > net.py", needs="torch"
    ),
    "preparing-stage": Situation(
        "print(model.V * int(open('stats.json').read()))",
        {
            "prepare.py": "open('stats.json', 'w').write('1')",
            "stats.json": "7",
            "run.sh": "python prepare.py\npython train.py",
        },
        command="sh run.sh",
    ),
    "links": Situation(
        "import nets.a\nprint(nets.a.V * int(open('v.yaml').read()))",
        {"one/a.py": "V = 1", "two/a.py": "V = 99", "one/v.yaml": "1"},
        f"ln -s one nets && ln -s one/v.yaml . && {COMMIT}",
        "ln -sfn two nets; echo 99 > one/v.yaml",
    ),
    "transformers": Situation(
        "import transformers\nprint(transformers.AutoConfig.from_pretrained('tiny').n_layer)",
        {"tiny/config.json": '{"model_type": "gpt2", "n_layer": 1}'},
        edit="mv tiny small",
        needs="transformers",
    ),
    "ignored-yaml": Situation(
        "print(open('lo' + 'cal.yaml').read())",
        {"local.yaml": "1", ".gitignore": "local.yaml"},
        edit="echo 99 > local.yaml",
        at_fault="local.yaml",
    ),
    "dubious-ownership": Situation(
        "import glob\nprint(*open('v.txt'), *glob.glob('runs/sweep/code/*/local.yaml'))",
        {"v.txt": "1", "local.yaml": "", ".gitignore": "local.yaml"},
        edit="echo 99 > v.txt",
        has_commit=False,
        variables=REFUSE,
    ),
    "spawn": Situation(SPAWN, edit=f"{EDIT}; echo 1/0 > train.py"),
    "lightning-logs": Situation(
        LIGHTNING, {"lightning_logs/version_0/hparams.yaml": "v: 0"}, edit="rm -r lightning_logs", needs="lightning"
    ),
    "shell-wrapper": Situation(
        files={"run.sh": "python train.py", "other.sh": "", "other.yaml": ""},
        edit=f"{EDIT}; echo 99 | tee other.sh other.yaml",
        command="sh run.sh",
    ),
    "vanishing-files": Situation(
        f"import glob\n{WAIT}print(*[open(file).read() for file in glob.glob('prompts/*')])",
        {"prompts/a.txt": "1"},
        meanwhile={"prompts/a.txt": None},
        at_fault="a.txt",
    ),
    "home-repository": Situation(
        files={"../.bashrc": ""},
        setup=f"cd .. && git init -q && git add .bashrc && {GIT} commit -qm one",
        has_commit=False,
    ),
    "tar-backup": Situation(TAR, {"nets/a.py": "1"}, edit="echo '# more' >> nets/a.py"),
    "datasets-cache": Situation(
        DATASETS,
        {"data/one.txt": "words", "data/index.jsonl": '{"file": "data/one.txt"}'},
        f"{COMMIT} && python train.py",
        needs="datasets",
    ),
    "many-files": Situation(MANY, {"../many.py": MAKE_MANY}, f"{COMMIT} && python ../many.py"),
}


def judge(situation: Situation, project: Project, shell: Callable[[str], object]) -> str:
    """Return the outcome of a situation."""
    project.write({"model.py": "V = 1", "train.py": f"import model\n{situation.train}"} | situation.files)
    shell(situation.setup)
    os.chdir(situation.root)
    project.store = type(project.store)(Path("runs"))
    with pytest.MonkeyPatch.context() as patch:
        for name, value in situation.variables.items():
            patch.setenv(name, value)
        snapshot = project.submit(situation.command)
    shell(situation.edit)
    try:
        run = project.run(situation.meanwhile)
    except AssertionError as error:
        return f"harmed: {error}"
    is_named = bool(situation.at_fault) and situation.at_fault in run.warnings
    if run.printed != "1" or bool(snapshot.commit) != situation.has_commit:
        return "warned" if is_named else f"silently wrong: it printed {run.printed!r}, at commit {snapshot.commit!r}"
    return f"false warning: {run.warnings}" if run.warnings and not is_named else "right"


def try_situation(situation: Situation) -> str:
    """Return the outcome of a situation in a new folder."""
    if not (shutil.which(situation.needs) or importlib.util.find_spec(situation.needs)):
        return f"not run: it needs {situation.needs}"
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        Path(folder, "project").mkdir()
        patch.chdir(Path(folder, "project"))
        project = Project(patch)
        is_library = situation.needs not in {"git", "git-lfs"}
        first = Path(sys.executable).parent if is_library else Path(folder, "bin")
        project.env = {"PATH": f"{first}{os.pathsep}{os.environ['PATH']}", "HOME": folder, "PYTHONUTF8": "1"}
        project.env |= {
            "HF_HUB_OFFLINE": "1",
            "PYTHONWARNINGS": "ignore",
            "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
        }
        project.env |= {"XDG_CACHE_HOME": str(Path("~/.cache").expanduser()), "HF_HOME": f"{folder}/cache"}
        patch.setenv("HOME", folder)

        def shell(line: str) -> None:
            subprocess.run(["sh", "-ec", line], env=project.env, stdout=subprocess.DEVNULL, check=True, timeout=1800)

        return judge(situation, project, shell)


def main() -> int:
    outcomes: Counter[str] = Counter()
    for name in sys.argv[1:] or SITUATIONS:
        outcome = try_situation(SITUATIONS[name])
        outcomes[outcome.partition(":")[0]] += 1
        print(f"{name}: {outcome}", flush=True)
    print(dict(outcomes))
    return int(bool(outcomes["harmed"] or outcomes["silently wrong"]))


if __name__ == "__main__":
    sys.exit(main())
