"""What a process and the parent that takes its place have in common."""

import os

TAKEN = b"y"
"""The parent's answer to who asks; any other, or none, and the program starts as it always does."""

COMMAND, ENVIRONMENT = 48, 50
"""Where ``/proc/self/stat`` says at which address each begins; the next field has its end."""


def address(path):
    """A socket's, however long its path is; it leaves a descriptor open."""
    folder, name = os.path.split(path)
    return f"/proc/self/fd/{os.open(folder, os.O_PATH)}/{name}"


def without_unbuffered(argv):
    """A command line of Python without its option ``-u``."""
    return [argv[0], *argv[2:]] if argv[1:2] == ["-u"] else argv


def show(what, words):
    """Have others read these words where ``ps`` finds them, as many of them as there is room for."""
    with open("/proc/self/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
    start, end = int(fields[what - 3]), int(fields[what - 2])
    text = b"".join(os.fsencode(word) + b"\0" for word in words)[: end - start]
    with open("/proc/self/mem", "r+b", buffering=0) as memory:
        memory.seek(start)
        memory.write(text.ljust(end - start, b"\0"))
