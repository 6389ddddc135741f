"""Store what this version writes in ``releases/VERSION``, and what it offers: python -m tests.compat.store"""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import pandas as pd
from PIL import Image

from structlearn import __version__, analysis
from structlearn.hpc.runtime.errors import EXIT_STOPPED
from tests.compat.archive import NEXT, PORTABLE_ARITHMETIC, RELEASES, pack
from tests.compat.surface import SURFACE, whole_surface

FINISHED = {"alrao": 2, "pruned": 2, "photos": 1, "table": 1}
"""Runs that are stored at their end, with their numbers of ranks."""
STOPPED = {
    "stopped": (2, 55),
    "sharded": (2, 35),
    "gossip": (2, 27),
    "async": (2, 27),
    "frozen": (1, 50),
    "custom": (2, 25),
    "balanced": (2, 25),
    "attributes": (1, 50),
    "signs": (2, 27),
    "capped": (1, 50),
    "local": (2, 27),
    "scaled": (1, 50),
    "skewed": (2, 27),
    "stateful": (1, 25),
}
"""Runs that are stored in their middle, with their numbers of ranks and the step that asks for the stop."""
REPRODUCIBLE = STOPPED.keys() - {"sharded", "gossip", "async"}
"""Those of them whose summary and validation losses without a stop are stored too."""


def python(folder, arguments, *, code=0, **variables):
    """Run Python on the CPU, and return its output."""
    print("python", arguments, flush=True)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    env = os.environ | {"PATH": path, "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "", "STRUCTLEARN_SITE": ""}
    command = [sys.executable, *shlex.split(arguments)]
    done = subprocess.run(
        command, cwd=folder, env=env | variables, capture_output=True, text=True, timeout=600, check=False
    )
    if done.returncode != code:
        sys.exit(f"{done.stdout}{done.stderr}it ended with {done.returncode}, not {code}; nothing was stored")
    return done.stdout


def structlearn(folder, arguments, **options):
    return python(folder, f"-m structlearn.jobs {arguments}", **options)


def save_epochs(runs, *columns):
    """Write some columns of a run's or sweep's epochs beside its folder."""
    analysis.load(runs).epochs[list(columns)].to_csv(f"{runs}-epochs.csv", index=False)


def make_data(folder):
    """Write a table and a packed file of images, both of random numbers."""
    rng = np.random.default_rng(0)
    area = rng.integers(40, 200, 100)
    houses = {"area": area, "town": rng.choice(["north", "south", ""], 100), "price": rng.normal(3000 * area, 9000)}
    pd.DataFrame(houses).to_csv(folder / "houses.csv", index=False)
    for name, brightest in {"dark": 128, "light": 256}.items():
        (folder / "images" / name).mkdir(parents=True)
        for number in range(24):
            pixels = rng.integers(0, brightest, (16, 16, 3), np.uint8)
            Image.fromarray(pixels).save(folder / "images" / name / f"{number}.png")
    structlearn(folder, "data pack images --out photos.h5")
    shutil.rmtree(folder / "images")


def make_runs(folder):
    for name, ranks in FINISHED.items():
        (folder / f"{name}.json").write_text(structlearn(folder, f"train {name}.yaml --ranks {ranks} --json"))
    for name, (ranks, step) in STOPPED.items():
        command = f"train {name}.yaml --ranks {ranks} --json"
        if name in REPRODUCIBLE:
            (folder / f"{name}.json").write_text(structlearn(folder, command, **PORTABLE_ARITHMETIC))
            analysis.load(folder / name).epochs[["step", "valid_loss"]].to_csv(
                folder / f"{name}-losses.csv", index=False
            )
            if name == "custom":
                save_epochs(folder / name, "step", "samples", "network_bytes")
            shutil.rmtree(folder / name)
        structlearn(folder, command, code=EXIT_STOPPED, STOP_AT=str(step), **PORTABLE_ARITHMETIC)
    structlearn(folder, "predict table houses.csv --out table-predictions.csv")
    for name in ("sweep", "search", "scripted"):
        structlearn(folder, f"submit {name}.yaml --cluster debug")
    structlearn(folder, "submit requeued.yaml --cluster debug", code=1, REQUEUE="1")
    structlearn(folder, "collect sweep --out sweep.h5")
    for program in (folder / "programs/methods.py", *folder.glob("programs/load_*.py")):
        python(folder, f"programs/{program.name} store")
    shutil.rmtree(folder / "objects")  # methods.py trains this run each time


def make_study(folder):
    """Train a tuned study before and after an edit of its code, so that it also has outdated runs."""
    code = folder / "mine.py"
    edited = code.read_text()
    code.write_text(edited.replace("Tanh", "ReLU"))
    structlearn(folder, "submit study.yaml --cluster debug")
    code.write_text(edited)
    structlearn(folder, "submit study.yaml --cluster debug --outdated")
    structlearn(folder, "collect study --out study.h5")
    structlearn(folder, "paper study.h5 --out paper")
    shutil.move(folder / "paper/table.csv", folder / "study-table.csv")
    shutil.rmtree(folder / "paper")


def make_climb(folder):
    """Finish a study that climbs, add a score to its runs, and pack it for a reviewer."""
    structlearn(folder, "submit climbed.yaml --cluster debug")
    structlearn(folder, "evaluate climbed --metrics smooth:margin")
    structlearn(folder, "collect climbed --artifact climbed.zip")
    structlearn(folder, "paper climbed --out paper --score test_accuracy,test_margin")
    shutil.move(folder / "paper/table.csv", folder / "climbed-table.csv")
    shutil.rmtree(folder / "paper")


def make_lengths(folder):
    """Finish a study of three lengths. Then train it anew, and stop it just after the second one's decay has begun."""
    python(folder, "corpus.py")
    structlearn(folder, "submit lengths.yaml --cluster debug")
    save_epochs(folder / "lengths", "run", "step", "samples", "tokens", "valid_loss")
    structlearn(folder, "paper lengths --out lengths-paper --against tokens")
    for drawing in folder.glob("lengths-paper/*.pdf"):
        drawing.unlink()
    shutil.rmtree(folder / "lengths")
    structlearn(folder, "submit lengths.yaml --cluster debug", code=1, STOP_AT="17")
    shutil.rmtree(folder / "corpus")


def main():
    release = RELEASES / __version__
    if release.exists():
        sys.exit(f"{release} exists; set the new version first, or remove that folder if it was never released")
    surface = sorted(whole_surface())
    with tempfile.TemporaryDirectory() as temporary:
        folder = shutil.copytree(NEXT, Path(temporary, "example").resolve())
        make_data(folder)
        make_runs(folder)
        make_study(folder)
        make_climb(folder)
        make_lengths(folder)
        shutil.copytree(NEXT, release)
        pack(folder, release)
    SURFACE.write_text("".join(f"{line}\n" for line in surface))
    print(f"stored {release}; now run: pytest tests/compat -k {__version__}")


if __name__ == "__main__":
    main()
