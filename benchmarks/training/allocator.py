"""Step time and peak memory of a rank under allocator and thread settings, relative to the defaults.

Each setting runs in a fresh process in each round, because none of them can be undone.
"""

import json
import os
import resource
import statistics
import subprocess
import sys
import time

import torch

from benchmarks.measure import format_ratio, make_parser, publish_table
from structlearn import models
from structlearn.hpc.startup.process_setup import keep_freed_memory

CASES = {"mlp": ((1, 28, 28), 128), "lenet": ((1, 28, 28), 128), "resnet18": ((3, 224, 224), 4)}
MIN_SECONDS = 0.5
"""The least time for which each network trains."""
KEEP = {"BENCHMARK_KEEP": "1"}
SETTINGS = {
    "none": {},
    "memory kept, as a rank does": KEEP,
    "and huge pages": KEEP | {"THP_MEM_ALLOC_ENABLE": "1"},
    "and threads bound to cores": KEEP | {"OMP_PROC_BIND": "true"},
    "and threads that never sleep": KEEP | {"OMP_WAIT_POLICY": "active"},
}


def steps() -> dict[str, float]:
    """Median seconds of a step of each network, and the peak of memory."""
    if KEEP.keys() <= os.environ.keys():
        keep_freed_memory()
    found = {}
    for name, (shape, batch) in CASES.items():
        net, inputs, times = models.build(name, shape, 10), torch.randn(batch, *shape), list[float]()
        optimizer = torch.optim.SGD(net.parameters(), lr=1e-4, momentum=0.9, fused=True)
        while len(times) < 6 or sum(times) < MIN_SECONDS:
            began = time.perf_counter()
            optimizer.zero_grad()
            net(inputs).square().mean().backward()
            optimizer.step()
            times.append(time.perf_counter() - began)
        found[name] = statistics.median(times[2:])
    return found | {"memory": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss}


def main() -> None:
    """Measure, and print the table."""
    options = make_parser(__doc__, rounds=5)
    options.add_argument("--threads", default="2")
    options.add_argument("--here", action="store_true", help="only this process as it is; print JSON")
    given = options.parse_args()
    if given.here:
        print(json.dumps(steps()))
        return
    columns = (*CASES, "memory")
    found = {setting: {column: list[float]() for column in columns} for setting in SETTINGS}
    for number in range(given.rounds):
        for setting in reversed(SETTINGS) if number % 2 else SETTINGS:
            env = os.environ | SETTINGS[setting] | {"OMP_NUM_THREADS": given.threads}
            said = subprocess.check_output([sys.executable, "-m", __spec__.name, "--here"], env=env, timeout=600)
            for column, value in json.loads(said).items():
                found[setting][column].append(value)
    lines = [f"| | {' | '.join(columns)} |", "|---" * (1 + len(columns)) + "|"]
    for setting in list(SETTINGS)[1:]:
        ratios = (format_ratio(found[setting][column], found["none"][column]) for column in columns)
        lines.append(f"| {setting} | {' | '.join(ratios)} |")
    publish_table("allocator", f"Settings of allocator and threads; steps with {given.threads} thread(s)", lines)


if __name__ == "__main__":
    main()
