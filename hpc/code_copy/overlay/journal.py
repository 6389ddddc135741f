"""The journal of an attempt, to which all its Pythons append. Each line is a JSON object with an `event`.

| event | fields | meaning |
|---|---|---|
| `begin` | `time` | the attempt begins |
| `gone` | `file` | the file is missing by then |
| `start`, `exit` | `process`, `time`, `words` | a Python with these known arguments installs the overlay; it ends |
| `program` | `process`, `time`, and those of `describe_program` | it starts a program that is no such Python |
| `waited` | `process`, `time` | all of those have ended |
| `python` | `python`, `words` | a script's guard has seen a Python, which may lack its `start` |
| `copy` | `file` | Python has read the copy |
| `inline` | `file` | a shell was given the copy's text |
| `disk` | `file`, `hash`, `changed`, `module` | Python has read the original |
| `opened` | `file` | a data function has read the file |
| `data` | `suffix` | it has read so many files of this kind that it notes no more |
| `write` | `file` | the run has written, renamed or removed a file or a folder |
| `update` | `file` | it has opened the file to read and write |
| `doubt` | `file` | it has got the copy, although it may have changed the original itself |
| `overwrote` | `file` | it has read the copy, and then replaced a newer original |
| `missed` | `file` | it has looked for a submitted file that is gone, and has not got the copy |
| `returned` | `file` | it has asked for a deleted folder, which is back on the disk |

Times are nanoseconds on the clock of the file system, because they are compared with those of files.
"""

from __future__ import annotations

import contextlib
import io
import json
import os

from .files import read_original, stat_original, unobserved

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


def process_name(pid: int) -> str:
    """Return the name of a process of this machine in a journal."""
    return f"{os.uname().nodename}:{pid}"


class Journal:
    """A file of JSON lines that several processes share.

    Args:
        path: the file; empty to keep the events in this process.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self._events: list[dict[str, Any]] = []
        self._position = 0
        self._added: set[str] = set()
        self._skipping_in = 0
        """The process that has last taken over the lines of the others."""

    def add(self, event: str, **fields: Any) -> None:
        """Append an event, unless this process has done so before."""
        entry = {"event": event, **fields}
        line = json.dumps(entry)
        if line in self._added:
            return
        self._added.add(line)
        if self.path:
            self._append(line)
        else:
            self._events.append(entry)

    def add_once(self, event: str, **fields: Any) -> None:
        """Like :meth:`add`, but skip what earlier processes have appended. A loader's workers are new in each epoch."""
        if self.path and self._skipping_in != os.getpid():
            self._skipping_in = os.getpid()
            with contextlib.suppress(OSError):
                self._added.update(read_original(self.path).decode(errors="replace").splitlines())
        self.add(event, **fields)

    def add_timed(self, event: str, **fields: Any) -> None:
        """Append an event of this process, with the present time."""
        with contextlib.suppress(OSError), unobserved, io.FileIO(self.path, "a"):
            os.utime(self.path)
        about = stat_original(self.path)
        if about:
            entry = {"event": event, "process": process_name(os.getpid()), "time": about.st_mtime_ns, **fields}
            self._append(json.dumps(entry))

    def _append(self, line: str) -> None:
        # A full disk must not break an import.
        with contextlib.suppress(OSError), unobserved, io.FileIO(self.path, "a") as stream:
            stream.write(line.encode() + b"\n")

    def events(self, *kinds: str) -> list[dict[str, Any]]:
        """Return the events of some kinds so far. A line that two machines wrote at once is skipped."""
        position = self._position
        with contextlib.suppress(OSError), unobserved, io.FileIO(self.path) as stream:
            stream.seek(position)
            text = stream.readall()
            complete = text[: text.rfind(b"\n") + 1]
            for line in complete.splitlines():
                with contextlib.suppress(ValueError):
                    entry = json.loads(line)
                    # A line may be just the name of a file.
                    self._events.append(entry if isinstance(entry, dict) else {"event": "name", "file": entry})
            self._position = position + len(complete)
        return [entry for entry in self._events if entry.get("event") in kinds]

    def files(self, *kinds: str) -> set[str]:
        """Return the files in the events of some kinds."""
        return {entry["file"] for entry in self.events(*kinds)}

    def programs_at(self, time: int, parent: str = "") -> list[bool]:
        """Return, for each program (of `parent`) that ran at a time, whether it worked or waited for a Python."""
        running: list[tuple[str, set[str]]] = []
        earliest_end = time + (10**9 if time % 10**9 == 0 else 0)  # some file systems keep only whole seconds
        for entry in self.events("program", "waited", "start", "exit"):
            event, process = entry["event"], entry["process"]
            if event == "program" and entry["time"] <= earliest_end:
                running.append((process, set()))
            elif event == "waited" and entry["time"] < time:
                running = [(owner, pythons) for owner, pythons in running if owner != process]
            elif event == "start" and entry["time"] < time:
                for _, pythons in running:
                    pythons.add(process)
            elif event == "exit" and entry["time"] <= earliest_end:
                for _, pythons in running:
                    pythons.discard(process)
        return [not pythons for owner, pythons in running if parent in ("", owner)]
