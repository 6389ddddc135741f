"""Train, save and resume the scripts of trials.yaml. A trial that is run again replaces its earlier result."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import textwrap
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import yaml

import structlearn
from experiments.methods.public_scripts import local_data
from experiments.methods.public_scripts.count_steps import Record
from experiments.methods.public_scripts.watch import MARK
from structlearn.analysis.experiment import make_run_parser

HERE: Final = Path(__file__).resolve().parent
ENVIRONMENT: Final = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "TQDM_DISABLE": "1", "GLOO_SOCKET_IFNAME": "lo"}
IMPORTS: Final = "import sys, torch, structlearn\nfrom structlearn.methods import budget\n"
TIMEOUT_SECONDS: Final = 600


@dataclass(frozen=True)
class Script:
    """One entry of trials.yaml. An edit maps a regular expression, which must match, to its replacement.

    Attributes:
        repository: `owner/name` on GitHub. The checkout is the folder `name`.
        file: The script's path in the checkout.
        model_class: Calls of modules of this class count as forward passes.
        saved_step: The run resumes from a checkpoint of this step, in the middle of the first run.
        sides: The edits of each side that uses structlearn.
        excerpt: If the file is a page of documentation, the first match of this pattern is the script.
        package: A folder of the checkout that the script imports.
        setup: Edits for all sides, including `unchanged`.
        options: The command line.
        resume: More options that resume the training.
        check: Code to append to the script. Lines that it prints after `check:` are recorded.
        ranks: The number of processes.
    """

    repository: str
    file: str
    model_class: str
    saved_step: int
    sides: dict[str, dict[str, str]]
    excerpt: str = ""
    package: str = ""
    setup: dict[str, str] = field(default_factory=dict)
    options: str = ""
    resume: str = "--resume"
    check: str = ""
    ranks: int = 1


def edited_source(script: Script, side: str, checkout: Path) -> str:
    source = (checkout / script.file).read_text()
    if script.excerpt:
        source = textwrap.dedent(re.findall(script.excerpt, source, re.DOTALL)[0])
    for pattern, replacement in [*script.setup.items(), *script.sides.get(side, {}).items()]:
        source, count = re.subn(pattern, replacement, source)
        if count == 0:
            raise ValueError(f"{script.file} does not match {pattern}; use the commit in results/trials.json")
    return f"{IMPORTS}{source}\n{script.check}"


def execute(script: Script, phase: str, folder: Path) -> tuple[Record, list[str], bool]:
    """Run all ranks. Return the first rank's record and messages, and whether all ranks succeeded."""
    options = f"{script.options} {script.resume}" if phase == "resume" else script.options
    # The folder of the imported structlearn comes first, so that the commit in the results is the one that ran.
    paths = os.pathsep.join([str(Path(structlearn.__file__).parents[1]), str(HERE.parents[2])])
    processes = []
    for rank in range(script.ranks):
        command = [
            "timeout",
            str(TIMEOUT_SECONDS),
            sys.executable,
            "-um",
            "experiments.methods.public_scripts.count_steps",
        ]
        command += [f"{phase}-{rank}.json", script.model_class, "script.py"]
        command += shlex.split(options.format(rank=rank, store=(folder / f"{phase}.store").as_uri()))
        with (folder / f"{phase}-{rank}.log").open("w") as log:
            environment = {**os.environ, **ENVIRONMENT, "PYTHONPATH": paths}
            processes.append(subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log))
    codes = [process.wait() for process in processes]
    output = (folder / f"{phase}-0.log").read_text()
    messages = re.findall(f"{MARK} (.*)", output) + re.findall(r"^check: .*", output, re.MULTILINE)
    if any(codes):
        messages += re.findall(r"\w*Error: .*", output)[-1:] or [f"exit codes {codes}"]
    path = folder / f"{phase}-0.json"
    record = json.loads(path.read_text()) if path.exists() else Record(passes=0, optimizers=[])
    return record, [f"{phase}: {message}" for message in messages], not any(codes)


def compare(trained: Record, resumed: Record, saved_step: int) -> str:
    """Say how far the resumed run agrees with the uninterrupted one, bit for bit."""
    pairs = list(zip(trained["optimizers"], resumed["optimizers"], strict=True))
    if all(first[saved_step:] == second for first, second in pairs):
        return "same steps"
    if all(first[saved_step] == second[0] for first, second in pairs):
        return "same start"
    if all(first[saved_step]["weights"] == second[0]["weights"] for first, second in pairs):
        return "other state"
    return "other weights"


def commit_of(folder: Path) -> str:
    return subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=folder, text=True)[:10]


def run_trial(script: Script, side: str, checkout: Path, folder: Path) -> dict[str, object]:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    (folder / "script.py").write_text(edited_source(script, side, checkout))
    if script.package:
        (folder / script.package).symlink_to(checkout / script.package)
    trained, messages, has_trained = execute(script, "train", folder)
    resumes = "not tried"
    if has_trained:
        resumed, more_messages, has_resumed = execute(script, "resume", folder)
        messages += more_messages
        resumes = compare(trained, resumed, script.saved_step) if has_resumed else "fails"
    first_size, last_size = (sum(steps[index]["size"] for steps in trained["optimizers"]) for index in (0, -1))
    return {
        "commit": commit_of(checkout),
        "structlearn": commit_of(Path(structlearn.__file__).parent),
        "changed lines": len(script.sides.get(side, {})),
        "trains and saves": "yes" if has_trained else "fails",
        "resumes": resumes,
        "steps": max(map(len, trained["optimizers"]), default=0),
        "forward passes": trained["passes"],
        "parameters": f"{first_size:,}" if first_size == last_size else f"{first_size:,} to {last_size:,}",
        "messages": messages,
    }


def main() -> None:
    parser = make_run_parser(__doc__, HERE)
    parser.set_defaults(file=HERE / "trials.yaml")
    parser.add_argument("--checkouts", type=Path, required=True, help="the folder with the repositories")
    parser.add_argument("--data", type=Path, required=True, help="the folder DATA of experiments/README.md")
    parser.add_argument("--scratch", type=Path, required=True, help="for the copies, their data and their logs")
    parser.add_argument("--scripts", nargs="+", help="default: all")
    parser.add_argument("--sides", nargs="+", help="default: unchanged, and all that a script has")
    options = parser.parse_args()
    local_data.write_for_trials(options.data, options.scratch / "tiny")
    settings = yaml.safe_load(options.file.read_text())
    options.results.mkdir(parents=True, exist_ok=True)
    path = options.results / "trials.json"
    results = json.loads(path.read_text()) if path.exists() else {}
    for name in options.scripts or settings:
        script = Script(**settings[name])
        checkout = options.checkouts.resolve() / Path(script.repository).name
        for side in ("unchanged", *script.sides):
            if options.sides and side not in options.sides:
                continue
            row = run_trial(script, side, checkout, options.scratch.resolve() / f"{name}-{side}")
            results.setdefault(name, {})[side] = row
            path.write_text(json.dumps(results, indent=1) + "\n")
            print(name, side, row, flush=True)


if __name__ == "__main__":
    main()
