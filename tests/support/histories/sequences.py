"""Play a sequence of events, follow the advice, and compare with a fresh folder; shrink a sequence that fails."""

import os
import random
import tempfile
from pathlib import Path

from tests.support.histories.advice import follow_advice
from tests.support.histories.events import apply_event, first_file
from tests.support.histories.seams import simulating
from tests.support.histories.tables import check_search, check_study
from tests.support.histories.world import World

_MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
"""Where files cost the least."""


def play(seed, events, *, with_fresh_folder=True):
    """Return the world after a sequence. Its `faults` are empty if all is right."""
    with tempfile.TemporaryDirectory(prefix="history-", dir=_MEMORY) as root:
        world, draw = World(Path(root).resolve()), random.Random(f"cluster {seed}")
        with simulating(world):
            world.begin_project("project", first_file(seed))
            for event in events:
                apply_event(world, event)
            if len(world.project.files_in_force) > 1:
                world.submit(world.project.file)
            follow_advice(world, draw)
            if world.project.file.search != "tune":
                check_search(world)
            elif with_fresh_folder:
                _compare_with_fresh_folder(world, draw)
            else:
                check_study(world)
    return world


def _compare_with_fresh_folder(world, draw):
    rows, project = check_study(world), world.project
    if world.faults:
        return
    world.transcript.append("--- a fresh folder")
    world.cluster.limit, world.originals = None, []
    world.begin_project("fresh", project.file, project.version)
    world.drain(draw)
    for key, fresh in check_study(world).items():
        # A cell with a trial that the user has given up has only the closed form to compare with.
        if key in rows and not rows[key].get("left_out") and rows[key] != fresh:
            world.fail("wrong row", f"{key} has {rows[key]}, but a fresh folder has {fresh}")


def kinds_of_faults(world):
    return list(dict.fromkeys(kind for kind, _ in world.faults))


def shrink(seed, events, kind):
    """Return a part of the events that still gives a kind of fault, and from which no single event can be taken."""
    while True:
        before = events
        for index in reversed(range(len(events))):
            shorter = events[:index] + events[index + 1 :]
            if kind in kinds_of_faults(play(seed, shorter)):
                events = shorter
        if events == before:
            return events


def replay_command(seed, events):
    return f"python tests/stress/study_histories/run.py {seed} --events {' '.join(events)}"
