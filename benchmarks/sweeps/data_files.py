"""What the copy of the code costs a run that opens files without a copy.

    python -m benchmarks.sweeps.data_files [--rounds 15]

A new Python opens, reads and closes each file of 4 kB once, by a relative path, with and without the overlay. The files
are in the page cache of a local disk, which is the worst case for the ratio. The project has a link to a folder, and a
`config.json`. If strace is installed, one more round counts the system calls on files.
"""

import contextlib
import json
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.measure import format_ratio, interleave, make_parser, publish_table
from structlearn.hpc.code_copy.current_code import CurrentCode
from structlearn.hpc.code_copy.overlay import overlay_variables
from structlearn.hpc.code_copy.snapshot import CodeStore

SAMPLES = 4000
LAYOUTS = {
    "images in one folder": "data/{}.jpg",
    "a folder for each image": "data/{}/image.jpg",
    "a folder for each JSON file": "data/{}/label.json",
    "the same, named like a file of the project": "data/{}/config.json",
}
READER = """
import json, os, sys, time
seconds = []
for layout in sys.argv[2:]:
    paths = [layout.format(index) for index in range(int(sys.argv[1]))]
    os.access("begin", 0)
    start = time.process_time()
    for path in paths:
        with open(path, "rb") as stream:
            stream.read()
    seconds.append(time.process_time() - start)
    os.access("end", 0)
print(json.dumps(seconds))
"""


def submit() -> dict[str, str]:
    """Write the project and its data, and return the environment of a run."""
    Path("read.py").write_text(READER)
    Path("config.json").write_text("{}")
    for index in range(SAMPLES):
        Path("data", str(index)).mkdir(parents=True)
        for layout in LAYOUTS.values():
            Path(layout.format(index)).write_bytes(bytes(4096))
    Path("linked").symlink_to("data")
    code, store = CurrentCode(["read.py"], Path.cwd(), copy=True), CodeStore(Path("runs"))
    return overlay_variables({}, str(store.snapshot_file(store.save(code.snapshot, code.contents))), "runs/journal")


def read(env: dict[str, str], *launcher: str) -> list[float]:
    """Return the CPU seconds of each layout."""
    words = [*launcher, sys.executable, "read.py", str(SAMPLES), *LAYOUTS.values()]
    return list(json.loads(subprocess.check_output(words, env=env, timeout=1800)))


def count_calls(env: dict[str, str]) -> list[str]:
    """Return the system calls for each file of each layout."""
    strace = shutil.which("strace")
    if strace is None:
        return ["not counted"] * len(LAYOUTS)
    read(env, strace, "-e", "trace=%file,%desc", "-o", "calls")
    parts = re.findall(r'"begin".*?\n(.*?)access\("end"', Path("calls").read_text(), re.DOTALL)
    return [f"{len(part.splitlines()) / SAMPLES:.2f}" for part in parts]


def main() -> None:
    rounds = make_parser(__doc__, rounds=15).parse_args().rounds
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        env = submit()
        found: dict[str, list[list[float]]] = {"run": [], "plain": []}

        def measure(side: str) -> float:
            found[side].append(read(env if side == "run" else {}))
            return sum(found[side][-1])

        interleave({"run": lambda: measure("run"), "plain": lambda: measure("plain")}, rounds)
        plain_calls, run_calls = count_calls({}), count_calls(env)
    lines = [
        "| data | µs a file, plain | CPU time in a run, relative | system calls a file, plain | in a run |",
        "|---|---|---|---|---|",
    ]
    for index, title in enumerate(LAYOUTS):
        run, plain = ([seconds[index] for seconds in found[side]] for side in ("run", "plain"))
        each = 1e6 * sorted(plain)[rounds // 2] / SAMPLES
        lines.append(
            f"| {title} | {each:.1f} | {format_ratio(run, plain)} | {plain_calls[index]} | {run_calls[index]} |"
        )
    publish_table("data_files", f"Opening {SAMPLES:,} files without a copy", lines)


if __name__ == "__main__":
    main()
