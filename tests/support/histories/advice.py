"""A user who does only what the commands print. Advice to cancel is passed over: it gives up what could be repaired."""

import re

from tests.support.histories.study import FILE, FOLDER

_MAX_ROUNDS = 100
_MAX_IDLE_ROUNDS = 3
"""After so many rounds of advice in which no run has ended, the user gives up."""
_RETRY = re.compile(r"structlearn retry((?: \S+)*)")
_SUBMIT = re.compile(r"structlearn submit\b|\bsubmit (?:the|this) (?:sweep's )?(?:file|sweep) again")
_OUTDATED = re.compile(r"\bsubmit (?:\S+ )?--outdated")


def read_advice(text):
    """Return the commands that a text advises, each once, as tuples of words."""
    commands = []
    if _OUTDATED.search(text):
        commands.append(("submit", "--outdated"))
    elif _SUBMIT.search(text):
        commands.append(("submit",))
    for rest in _RETRY.findall(text):
        words = [word.strip("`.,;") for word in rest.split()]
        folder = next((word for word in words[:2] if word.endswith(f"/{FOLDER}")), FOLDER)
        flags = ["--failed"] if "--failed" in words[:4] else []
        commands.append(("retry", folder, *flags, *(["--cluster", "slurm"] if "--cluster" in words[:3] else [])))
    return list(dict.fromkeys(commands))


def follow_advice(world, draw):
    """Read `status` and follow the advice, until there is none or it changes nothing. The queue is then empty."""
    world.transcript.append(f"--- the user follows the advice; FILE is {FILE}")
    idle_rounds = 0
    for number in range(_MAX_ROUNDS):
        is_impatient = number < 2 and draw.random() < 0.3
        if not is_impatient:
            world.drain(draw)
            world.clock.skipped_s += 300
        earlier = "\n".join(world.unread.values())
        advice = read_advice(f"{world.command('status', FOLDER)[1]}\n{earlier}")
        world.unread.clear()
        if not advice and not is_impatient:
            return
        results = len(world.project.results)
        for words in advice:
            if words[0] == "submit":
                world.submit(world.project.file, *words[1:])
            else:
                world.command(*words)
        if not is_impatient:
            world.drain(draw)
            idle_rounds = idle_rounds + 1 if len(world.project.results) == results else 0
            if idle_rounds == _MAX_IDLE_ROUNDS:
                return
    world.fail("dead end", f"the advice has not ended after {_MAX_ROUNDS} rounds")
