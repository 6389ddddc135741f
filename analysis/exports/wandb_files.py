"""Offline runs of Weights & Biases, for `wandb sync`.

Only the library's message classes are used. `wandb.init` would start a service that describes the machine and the
user in each run, and that may report errors over the network.
"""

from __future__ import annotations

import hashlib
import json
import re
import struct
import time
import zlib
from typing import TYPE_CHECKING, Any, Final

from structlearn.analysis.exports.history import iter_histories

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from structlearn.analysis.exports.history import RunHistory
    from structlearn.analysis.load import Records

FILE_PATTERN: Final = "offline-run-*-structlearn_*/run-structlearn_*.wandb*"
_FILE_HEADER: Final = b":W&B\xe1\xbe\0"
_BLOCK_BYTES: Final = 32768
_FRAGMENT_HEADER: Final = struct.Struct("<IHB")
_FRAGMENT_TYPES: Final = {(True, True): 1, (True, False): 2, (False, False): 3, (False, True): 4}
"""Type of a fragment, by whether it is the first and whether it is the last of its message."""


def export_files(records: Records) -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of each run's file. A run has the same id in every export, and ends now."""
    from wandb.proto.wandb_internal_pb2 import Record

    now = time.time()
    date = time.strftime("%Y%m%d_%H%M%S", time.gmtime(now))
    project = re.sub(r"[^\w.-]", "_", records.name, flags=re.ASCII)[:128] or "structlearn"
    for run in iter_histories(records):
        name = "structlearn_" + hashlib.sha256(f"{run.run_id} {run.name}".encode()).hexdigest()[:16]
        messages = enumerate(_iter_messages(run, name, project, int(now - run.seconds)), 1)
        content = _frame_as_log(Record(num=number, **message).SerializeToString() for number, message in messages)
        yield f"offline-run-{date}-{name}/run-{name}.wandb", content


def _iter_messages(run: RunHistory, name: str, project: str, start: int) -> Iterator[dict[str, Any]]:
    """Yield the fields of each of a run's messages."""
    about = {"run_id": name, "project": project, "display_name": run.name, "tags": [run.state]}
    yield {"run": {**about, "start_time": {"seconds": start}, "config": {"update": _json_items(run.settings)}}}
    axes = {curve: point.axis for point in run.points for curve in point.values}
    for axis in dict.fromkeys(axes.values()):
        yield {"metric": {"name": axis, "options": {"defined": True, "hidden": True}}}
    for curve, axis in axes.items():
        yield {"metric": {"name": curve, "step_metric": axis, "options": {"defined": True}}}
    last: dict[str, float] = {}
    for number, point in enumerate(run.points):
        row = {"_step": number, "_runtime": point.seconds, "_timestamp": start + point.seconds, point.axis: point.at}
        row |= point.values
        last |= row
        yield {"history": {"item": _json_items(row), "step": {"num": number}}}
    yield {"summary": {"update": _json_items(last | run.results)}}
    yield {"exit": {"exit_code": int(run.state == "failed"), "runtime": int(run.seconds)}}


def _json_items(values: Mapping[str, object]) -> list[dict[str, str]]:
    return [{"key": key, "value_json": json.dumps(value)} for key, value in values.items()]


def _frame_as_log(messages: Iterable[bytes]) -> bytes:
    """Return messages in LevelDB's log format, with wandb's header and checksum; wandb has no such writer in Python."""
    log = bytearray(_FILE_HEADER)
    for message in messages:
        done, first = 0, True
        while done < len(message):
            if (left := -len(log) % _BLOCK_BYTES) < _FRAGMENT_HEADER.size:  # no fragment crosses the end of a block
                log += bytes(left)
                left = _BLOCK_BYTES
            part = message[done : done + left - _FRAGMENT_HEADER.size]
            kind = _FRAGMENT_TYPES[first, done + len(part) == len(message)]
            log += _FRAGMENT_HEADER.pack(zlib.crc32(bytes([kind]) + part), len(part), kind) + part
            done, first = done + len(part), False
    return bytes(log)
