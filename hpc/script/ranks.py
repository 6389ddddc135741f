"""The ranks of a script, however they were started, and an all-gather of JSON among them.

The script owns its communication library, so this module never imports or starts one. It uses torch.distributed or
mpi4py if the script has started them, and otherwise files in the run's folder.
"""

import json
import os
import struct
import sys
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.console import print_line
from structlearn.hpc.runtime.errors import ConfigError, RunError

DEADLINE_S: Final = 1800.0
"""Longest wait for another rank, as in torch.distributed: rank 0 may be evaluating alone."""
FIRST_CALL_S: Final = 60.0
"""Longest wait of rank 0 in a call that the script may be making on that rank alone."""
_ADVICE: Final = "Every rank must call job.epochs, job.load, job.save, job.should_stop and job.exit, not only rank 0"
_VARIABLES: Final = (
    ("RANK", "WORLD_SIZE"),
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("PMI_RANK", "PMI_SIZE"),
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"),  # SLURM_NTASKS would also be set in a batch script
)
"""The launcher that is closest to the process comes first."""
_LENGTH: Final = struct.Struct("<Q")
_FIRST_FRAME: Final = 64
"""Bytes of the first round of an all-gather. Longer messages take a second round."""


class ScriptRanks:
    """This process among those of a script. The rank can change when the script starts a process group.

    Args:
        folder: for messages, if the script has no communication library. No earlier attempt may have used it.
    """

    def __init__(self, folder: Path) -> None:
        self._folder, self._files_written = folder, 0
        self._position = _position_from_environment()
        self._groups: tuple[Any, Any] = (None, None)
        """The default process group, and a gloo group of the same ranks."""

    @property
    def rank(self) -> int:
        """This process's rank."""
        return self._locate()[0]

    @property
    def size(self) -> int:
        """The number of ranks."""
        return self._locate()[1]

    def _locate(self) -> tuple[int, int]:
        """Return rank and size. They are remembered, because the script may destroy its group before it ends."""
        if distributed := _torch_distributed():
            self._position = distributed.get_rank(), distributed.get_world_size()
        elif world := _mpi_world():
            self._position = world.Get_rank(), world.Get_size()
        return self._position

    def all_gather(self, value: Any, label: str) -> list[Any]:
        """Return a JSON value of each rank. Collective. Raises RunError, with `label`, if a rank does not take part."""
        if self.size == 1:
            return [value]
        text = json.dumps([label, value]).encode()
        message = _LENGTH.pack(len(text)) + text
        gather = self._gather_gloo if _torch_distributed() else self._gather_mpi if _mpi_world() else self._gather_files
        try:
            frames = gather(message[:_FIRST_FRAME].ljust(_FIRST_FRAME))
            if (longest := _LENGTH.size + max(_LENGTH.unpack_from(frame)[0] for frame in frames)) > _FIRST_FRAME:
                frames = gather(message.ljust(longest))
        except (RuntimeError, TimeoutError) as error:
            raise RunError(
                f"rank {self.rank} could not {label}, because another rank has ended or did not take part ({error}). "
                f"{_ADVICE}"
            ) from error
        gathered = [json.loads(frame[_LENGTH.size :]) for frame in frames]
        for rank, (other, _) in enumerate(gathered):
            if other != label:
                raise RunError(f"rank {self.rank} is to {label}, but rank {rank} is to {other}. {_ADVICE}")
        return [each for _, each in gathered]

    def barrier(self, label: str) -> None:
        """Wait for all ranks. Collective."""
        self.all_gather(None, label)

    def require_all(self, call: str) -> None:
        """Wait for all ranks to make a call; if they do not soon, end rank 0, and with it the run. Collective.

        The others may be waiting in the script's own collectives, and a wait inside gloo cannot be interrupted.
        """

        def give_up() -> None:
            advice = "call it on every rank. If the others are only late, put a barrier before it"
            print_line(f"rank 0 has been alone in {call} for {FIRST_CALL_S:.0f} s; {advice}", sys.stderr)
            os._exit(ConfigError.exit_code)

        timer = threading.Timer(FIRST_CALL_S, give_up)
        if self.rank == 0 and self.size > 1:
            timer.start()
        try:
            self.barrier(f"call {call}")
        finally:
            timer.cancel()

    def _gather_gloo(self, frame: bytes) -> list[bytes]:
        """Use a gloo group of our own: with NCCL, the host would wait for the device."""
        torch, distributed = sys.modules["torch"], _torch_distributed()
        if self._groups[0] is not distributed.group.WORLD:
            own = distributed.new_group(backend="gloo", timeout=timedelta(seconds=DEADLINE_S))
            self._groups = distributed.group.WORLD, own
        sent = torch.frombuffer(bytearray(frame), dtype=torch.uint8)
        received = [torch.empty_like(sent) for _ in range(self.size)]
        distributed.all_gather(received, sent, group=self._groups[1])
        return [each.numpy().tobytes() for each in received]

    def _gather_mpi(self, frame: bytes) -> list[bytes]:
        received = bytearray(len(frame) * self.size)
        _poll_until(_mpi_world().Iallgather(frame, received).Test)
        return [bytes(received[start : start + len(frame)]) for start in range(0, len(received), len(frame))]

    def _gather_files(self, frame: bytes) -> list[bytes]:
        """Write a file, and wait for those of the others. Whoever has written one has read all of the round before."""
        self._files_written += 1
        names = [f"{self._files_written}-{rank}" for rank in range(self.size)]
        self._folder.mkdir(parents=True, exist_ok=True)
        write_atomically(self._folder / names[self.rank], frame, durable=False)
        _poll_until(lambda: {path.name for path in self._folder.iterdir()}.issuperset(names))  # NFS caches absences
        (self._folder / f"{self._files_written - 1}-{self.rank}").unlink(missing_ok=True)
        return [(self._folder / name).read_bytes() for name in names]


def _position_from_environment() -> tuple[int, int]:
    for names in _VARIABLES:
        rank, size = (os.environ.get(name, "") for name in names)
        if rank.isdecimal() and size.isdecimal() and int(rank) < int(size):
            return int(rank), int(size)
    return 0, 1


def _torch_distributed() -> Any:
    """Return torch.distributed if the script has a process group of several ranks; else None."""
    module = sys.modules.get("torch.distributed")
    has_group = module is not None and module.is_available() and module.is_initialized() and module.get_world_size() > 1
    return module if has_group else None


def _mpi_world() -> Any:
    """Return MPI's world if the script has started it with several ranks; else None."""
    module = sys.modules.get("mpi4py.MPI")
    if module is None or not module.Is_initialized() or module.Is_finalized():
        return None
    return module.COMM_WORLD if module.COMM_WORLD.Get_size() > 1 else None


def _poll_until(is_done: Callable[[], bool]) -> None:
    start = time.monotonic()
    while not is_done():
        if (waited := time.monotonic() - start) > DEADLINE_S:
            raise TimeoutError(f"waited {waited:.0f} s")
        time.sleep(min(waited / 10, 0.05))
