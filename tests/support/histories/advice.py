"""A user who does only what the commands print. Advice to cancel is passed over: it gives up what could be repaired."""

import re

from tests.support.histories.review import review
from tests.support.histories.study import FILE, FOLDER

LACK_OF_ROOM = "a disk is full"
_MAX_ROUNDS = 100
_MAX_IDLE_ROUNDS = 3
"""The user follows so many rounds of advice in which no run ends. One more is a dead end."""
_RETRY = re.compile(r"structlearn retry((?: \S+)*)")
_SUBMIT = re.compile(r"structlearn submit\b|\bsubmit (?:the|this) (?:sweep's )?(?:file|sweep) again")
_CLUSTER = "choose one with --cluster"
_NOT_IN_FILE = "--outdated: no run of this file is known"
"""This answer tells the user that the runs with old code are not those of the file."""
_OUTDATED = re.compile(r"\bsubmit (?:\S+ )?--outdated")


def read_advice(text):
    """Return the commands that a text advises, each once, as tuples of words."""
    commands = []
    if _OUTDATED.search(text):
        commands.append(("submit", "--outdated"))
    elif _SUBMIT.search(text):
        commands.append(("submit",))
    if _CLUSTER in text:
        commands.append(("retry", FOLDER, "--cluster", "slurm"))
    for rest in _RETRY.findall(text):
        words = [word.strip("`.,;") for word in rest.split()]
        folder = next((word for word in words[:2] if word.endswith(f"/{FOLDER}")), FOLDER)
        flags = ["--failed"] if "--failed" in words[:4] else []
        commands.append(("retry", folder, *flags, *(["--cluster", "slurm"] if "--cluster" in words[:3] else [])))
    return list(dict.fromkeys(commands))


def follow_advice(world, draw):
    """Read `status` and follow the advice, until there is none or it ends no run. The queue is then empty."""
    world.transcript.append(f"--- the user follows the advice; FILE is {FILE}")
    idle_rounds, endings = 0, None
    for number in range(_MAX_ROUNDS):
        is_impatient = number < 2 and draw.random() < 0.3
        if not is_impatient:
            world.drain(draw)
            world.clock.skipped_s += 300
            review(world)
        earlier = "\n".join(world.unread.values())
        advice = read_advice(f"{world.command('status', FOLDER)[1]}\n{earlier}")
        has_no_old_runs = _NOT_IN_FILE in earlier and world.project.endings.total() == endings
        advice = [words for words in advice if not (has_no_old_runs and "--outdated" in words)]
        world.unread.clear()
        if not advice and not is_impatient:
            return
        endings = world.project.endings.total()
        for words in advice:
            if words[0] == "submit":
                world.submit(world.project.file, *words[1:])
            else:
                world.unread[words] = world.command(*words)[1]  # the next command must not hide this one's advice
            review(world)
        if not is_impatient:
            world.drain(draw)
            idle_rounds = idle_rounds + 1 if world.project.endings.total() == endings else 0
            if idle_rounds > _MAX_IDLE_ROUNDS:
                world.fail("dead end", f"the advice stays, and ends no run: {advice}")
                return
    world.fail("dead end", f"the advice has not ended after {_MAX_ROUNDS} rounds")
