"""Run public training scripts unchanged and with `structlearn.optimizer`. Finished runs are skipped."""

import json
import math
import os
import re
import shlex
import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import torch
import yaml
from safetensors.torch import load_file

from experiments.methods.public_scripts import edit, frechet, local_data, watch
from structlearn.analysis.experiment import make_run_parser
from structlearn.analysis.resumable_csv import ResumableCsv

HERE: Final = Path(__file__).resolve().parent
KEY: Final = ("script", "side", "seed")
MEASURED: Final = ("commit", "added", "removed", "score", "seconds", "inference", "resumed", "messages", "errors")
ENVIRONMENT: Final = {"OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1", "HF_HUB_OFFLINE": "1", "TQDM_DISABLE": "1"}


@dataclass(frozen=True)
class Script:
    """One entry of small.yaml.

    Attributes:
        repository: `owner/name` on GitHub. The checkout is the folder `name`.
        file: The script's path in the checkout.
        options: Its command line on both sides.
        metric: The name of the score.
        seeds: The values of `{seed}` in the options.
        higher_is_better: The direction of the score.
        pattern: Its last match in the output is the score. Without it, the saved generator is scored.
        unchanged: More options for the unchanged script.
        edited: More options for the edited script.
        models: The variable that holds the model, for each optimizer.
        shortened: Replacements in the source of both sides, for a schedule that no option shortens.
        links: Paths that the script reads, and the local data to put there.
        offline: A module of `offline/` to put beside the script.
        stop_at: The script is stopped when its output matches this pattern.
        saved: The file of the trained model.
        inference: The command line of the repository's own inference.
        resume: More options that resume the training.
    """

    repository: str
    file: str
    options: str
    metric: str
    seeds: list[int] = field(default_factory=lambda: [1, 2, 3])
    higher_is_better: bool = False
    pattern: str = ""
    unchanged: str = ""
    edited: str = ""
    models: list[str] = field(default_factory=lambda: ["model"])
    shortened: dict[str, str] = field(default_factory=dict)
    links: dict[str, str] = field(default_factory=dict)
    offline: str = ""
    stop_at: str = ""
    saved: str = ""
    inference: str = ""
    resume: str = ""


@dataclass(frozen=True)
class Folders:
    """The folders of the command line."""

    checkouts: Path
    data: Path
    scratch: Path
    results: Path


class Run:
    """One side and seed of a script, in a scratch copy of the script's folder."""

    def __init__(self, name: str, script: Script, side: str, seed: int, folders: Folders) -> None:
        self.script, self.side, self.seed, self.folders = script, side, seed, folders
        self.original = folders.checkouts / Path(script.repository).name / script.file
        self.root = folders.scratch / f"{name}-{side}-{seed}"
        self.copy = self.root / script.file
        self.folder = self.copy.parent
        self.local_data = folders.scratch / "data"
        self.options = f"{script.options} {getattr(script, side)}".format(seed=seed, data=self.local_data)
        self.messages: list[str] = []
        self.errors: list[str] = []

    def measure(self, checks: bool) -> dict[str, object]:
        """Train, and return the measured columns. With `checks`, also try inference and resume."""
        baseline = self.original.read_text()
        for old, new in self.script.shortened.items():
            baseline = baseline.replace(old, new)
        source = edit.with_structlearn(baseline, self.script.models) if self.side == "edited" else baseline
        self._make_copy(source)
        row: dict[str, object] = {}
        row["commit"] = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=self.original.parent, text=True)[:10]
        row["added"], row["removed"] = edit.changed_lines(baseline, source)
        start = children_seconds()
        output = self._execute("train", f"{self.copy.name} {self.options}")
        row["seconds"] = round(children_seconds() - start, 1)
        row["score"] = self._score(output, picture=self.folders.results / "samples" / f"{self.side}-{self.seed}.png")
        if checks and output is not None:
            # Inference first, since resuming overwrites the saved model.
            row["inference"] = self._check_inference()
            if self.script.resume:
                output = self._execute("resume", f"{self.copy.name} {self.options} {self.script.resume}")
                row["resumed"] = self._score(output, picture=self.root / "resumed.png")
        return {**row, "messages": json.dumps(self.messages), "errors": json.dumps(self.errors)}

    def _make_copy(self, source: str) -> None:
        shutil.rmtree(self.root, ignore_errors=True)
        shutil.copytree(self.original.parent, self.folder, ignore=shutil.ignore_patterns(".git"))
        for path, target in self.script.links.items():
            (self.folder / path).symlink_to(self.local_data / target)
        if self.script.offline:
            shutil.copy(HERE / "offline" / self.script.offline, self.folder)
        self.copy.write_text(source)

    def _execute(self, phase: str, command: str) -> str | None:
        """Run a command, and keep its log and structlearn's messages. Return its output, or None if it fails."""
        lines = []
        stopped = False
        with subprocess.Popen(
            [sys.executable, HERE / "watch.py", *shlex.split(command)],
            cwd=self.folder,
            env={**os.environ, **ENVIRONMENT},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            assert process.stdout is not None
            for line in process.stdout:
                lines.append(line)
                if self.script.stop_at and re.search(self.script.stop_at, line):
                    process.kill()
                    stopped = True
                    break
        output = "".join(lines)
        (self.root / f"{phase}.log").write_text(output)
        self.messages += [f"{phase}: {message}" for message in re.findall(f"{watch.MARK} (.*)", output)]
        if process.returncode != 0 and not stopped:
            reasons = re.findall(r"^[\w.]*Error: .*", output, re.MULTILINE) or [f"exit code {process.returncode}"]
            self.errors.append(f"{phase}: {reasons[-1]}")
            return None
        return output

    def _score(self, output: str | None, picture: Path) -> float:
        if output is None:
            return math.nan
        if self.script.pattern:
            return float(re.findall(self.script.pattern, output)[-1])
        return self._score_generator(picture, training=True)  # the mode in which the script draws its own samples

    def _score_generator(self, picture: Path, training: bool) -> float:
        weights = max(self.folder.glob("netG_*.pth"), key=lambda path: path.stat().st_mtime)
        generator = frechet.load_generator(self.original, shlex.split(self.options), weights)
        images = frechet.sample(generator.train(training))
        frechet.save_row(images, picture)
        features = frechet.load_features(self.folders.data, self.local_data / "features.pt")
        return round(frechet.distance(images, features, self.folders.data), 2)

    def _check_inference(self) -> str:
        """Say how many tensors of the inference, or else of the saved file, were evaluated before it was saved."""
        if not self.script.pattern:
            return f"{self._score_generator(self.root / 'eval.png', training=False)} after eval()"
        if not self.script.saved:
            return ""
        (saved,) = self.folder.glob(self.script.saved)
        record = self.folder / watch.RECORD
        # Later uses prove nothing: some scripts load the file and evaluate it.
        evaluated = {key for key, time in json.loads(record.read_text()).items() if time < saved.stat().st_mtime}
        if self.script.inference:
            command = self.script.inference.format(options=self.options, data=self.local_data)
            if self._execute("inference", command) is None:
                return "fails"
            loaded = set(json.loads(record.read_text()))
        else:
            state = load_file(saved) if saved.suffix == ".safetensors" else torch.load(saved, weights_only=True)
            loaded = {watch.checksum(tensor) for tensor in state.get("state_dict", state).values()}
        return f"{len(loaded & evaluated)} of {len(loaded)} tensors"


def children_seconds() -> float:
    """Return the CPU time of all finished child processes."""
    times = os.times()
    return times.children_user + times.children_system


def main() -> None:
    parser = make_run_parser(__doc__, HERE)
    parser.add_argument("--checkouts", type=Path, required=True, help="the folder with the four repositories")
    parser.add_argument("--data", type=Path, required=True, help="the folder DATA of experiments/README.md")
    parser.add_argument("--scratch", type=Path, required=True, help="for the copies, their data and their logs")
    parser.add_argument("--scripts", nargs="+", help="default: all")
    parser.add_argument("--sides", nargs="+", default=["unchanged", "edited"], choices=["unchanged", "edited"])
    parser.add_argument("--seeds", nargs="+", type=int, help="default: all; 1 also tries inference and resume")
    options = parser.parse_args()
    torch.set_num_threads(1)
    folders = Folders(options.checkouts.resolve(), options.data.resolve(), options.scratch.resolve(), options.results)
    local_data.write_all(folders.data, folders.checkouts, folders.scratch / "data")
    settings = yaml.safe_load(options.file.read_text())
    rows = ResumableCsv(folders.results / "runs.csv", [*KEY, *MEASURED], KEY)
    for name in options.scripts or settings:
        script = Script(**settings[name])
        for seed in sorted(set(options.seeds or script.seeds) & set(script.seeds)):
            for side in options.sides:
                if not rows.has(name, side, seed):
                    measured = Run(name, script, side, seed, folders).measure(checks=seed == 1)
                    rows.append({"script": name, "side": side, "seed": seed, **measured})
                    print(name, side, seed, measured, flush=True)


if __name__ == "__main__":
    main()
