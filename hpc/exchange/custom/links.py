"""The communication of a custom exchange: checked, counted, and with deadlines."""

import operator
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import Tensor

from structlearn.hpc.comm.communicator import AllToAll, Communicator, sum_over_ranks_, uses_nccl
from structlearn.hpc.exchange.custom.mailbox import Mailbox, MailboxTransport, Outgoing, pack_message, unpack_message
from structlearn.hpc.exchange.strategy import ExchangeCounters
from structlearn.hpc.runtime.errors import ConfigError, RunError

STEP_HOOKS: Final = ("after_backward", "after_step")
_HALF_DTYPES: Final = (torch.float16, torch.bfloat16)
_FLOAT_DTYPES: Final = (*_HALF_DTYPES, torch.float32, torch.float64)
_SUMMED_DTYPES: Final = (*_FLOAT_DTYPES, torch.uint8, torch.int8, torch.int32, torch.int64)


def needs_mpi_error(name: str) -> ConfigError:
    """Return the error for messages between single ranks that torch.distributed connects."""
    return ConfigError(
        f"{name} sends messages to single ranks, which needs MPI, but these processes are connected by "
        f"torch.distributed alone; start them with mpiexec, or srun with the --mpi plugin of mpi4py's library"
    )


class Links:
    """One rank's connections to the others. ``CustomExchange`` documents the operations.

    Args:
        name: the exchange's name, for errors.
        comm: the communicator of all ranks.
        device: where received tensors go.
        counters: returns the strategy's current counters.
        is_asynchronous: whether the ranks train at their own pace.
    """

    def __init__(
        self,
        name: str,
        comm: Communicator,
        device: torch.device,
        counters: Callable[[], ExchangeCounters],
        *,
        is_asynchronous: bool,
    ) -> None:
        self.name, self.comm, self.device = name, comm, device
        self._counters, self._is_asynchronous = counters, is_asynchronous
        self.hook = ""
        """The hook that is running, if any."""
        self.compares_calls = False
        """Whether the ranks first verify that they make the same collective call, which costs a round trip."""
        self.transport: MailboxTransport | None = None
        self._all_to_all: AllToAll | None = None
        self._mailbox: Mailbox | None = None
        self._balance = 0
        """The messages that ``send_receive`` has sent, minus those that it has returned."""
        if comm.size > 1 and comm.has_channels and not is_asynchronous:  # now, since only some ranks may use it
            self._mailbox = Mailbox(comm.open_channel(threaded=False))

    def all_reduce(self, tensor: Tensor, op: str) -> Tensor:
        """Sum or average a tensor in place."""
        if op not in {"sum", "mean"}:
            raise RunError(f'{self.name} calls all_reduce with op={op!r}; give "sum" or "mean", or use all_gather')
        with self._collective("all_reduce", tensor) as label:
            allowed = _SUMMED_DTYPES if op == "sum" else _FLOAT_DTYPES
            if tensor.dtype not in allowed:
                raise RunError(f"{self.name} asks for the {op} of {tensor.dtype}; convert it to one of {allowed}")
            if not tensor.numel():
                return tensor
            flat = tensor.detach().contiguous().view(-1)
            if tensor.dtype in _HALF_DTYPES:  # MPI cannot add these, but the communicator's mean can
                flat = flat if uses_nccl(self.comm, flat.device) else flat.cpu()
                self.comm.start_mean(flat, label).wait()
                if op == "sum":
                    flat.mul_(self.comm.size)
            else:
                sum_over_ranks_(self.comm, flat, label)
                if op == "mean":
                    flat.div_(self.comm.size)
        return tensor.copy_(flat.view(tensor.shape))

    def all_gather(self, tensor: Tensor) -> Tensor:
        """Return the stacked tensors of all ranks."""
        with self._collective("all_gather", tensor, copies=self.comm.size - 1) as label:
            if self._all_to_all is None:
                self._all_to_all = self.comm.open_all_to_all()
            gathered = tensor.new_empty((self.comm.size, tensor.numel()))
            if tensor.numel():
                own = tensor.new_empty(tensor.numel()).copy_(tensor.reshape(-1)).view(torch.uint8)
                self._all_to_all.start(own.expand(self.comm.size, -1), gathered.view(torch.uint8), label).wait()
        return gathered.view(self.comm.size, *tensor.shape)

    def send_receive(self, message: Any, to: int | None, source: int | None) -> Any:
        """Send a message, and wait until it has left and that of ``source`` has arrived."""
        self._check_may_wait("send_receive")
        outgoing = None if to is None else self._pack(message, self._checked_rank("to", to))
        source = None if source is None else self._checked_rank("source", source)
        if self.comm.rank in (to, source):
            if outgoing is None or to != source:
                raise RunError(f"{self.name}: rank {self.comm.rank} got to={to} and source={source}; give other ranks")
            if outgoing.ready is not None:
                outgoing.ready.synchronize()
            return unpack_message(outgoing.packed, self.device)
        mailbox = self._mailbox
        if mailbox is None:
            if outgoing is None and source is None:
                return None
            raise needs_mpi_error(self.name)
        if outgoing is not None:
            mailbox.outgoing.append(outgoing)
            self._balance += 1
            self._count_sent(outgoing)

        def is_done() -> bool:
            mailbox.progress()
            return not mailbox.outgoing and (source is None or any(rank == source for rank, _ in mailbox.arrived))

        with self._blocked():
            self.comm.poll_until(is_done, f"send_receive(to={to}, source={source}) in {self.name}.{self.hook}")
        if source is None:
            return None
        index = [rank for rank, _ in mailbox.arrived].index(source)
        _, packed = mailbox.arrived[index]
        del mailbox.arrived[index]
        self._balance -= 1
        self._counters().received += 1
        return unpack_message(packed, self.device)

    def send(self, message: Any, to: int, step: int) -> bool:
        """Start sending a message, unless the link is busy. Return whether it is sent."""
        if not self._is_asynchronous:
            raise RunError(f"{self.name} calls send, which needs is_asynchronous = True; set that, or use send_receive")
        self._check_hook("send", (*STEP_HOOKS, "on_message"))
        to = self._checked_rank("to", to)
        if to == self.comm.rank:
            return False
        assert self.transport is not None
        is_busy = any(other.to == to and other.step < step for other in self.transport.mailbox.outgoing.copy())
        if is_busy and self.hook != "on_message":
            self._counters().skipped += 1
            return False
        outgoing = self._pack(message, to)
        outgoing.step = step
        self.transport.push(outgoing)
        self._counters().begin_round()
        self._count_sent(outgoing)
        return True

    def compare_call(self, call: str) -> None:
        """Raise RunError on all ranks if one makes another call. Collective, while ``compares_calls`` is set."""
        if not self.compares_calls:
            return
        calls = self.comm.all_gather(call, f"{self.name}.{self.hook}")
        for rank, other in enumerate(calls):
            if other != calls[0]:
                raise RunError(
                    f"in {self.name}.{self.hook}, rank 0 {calls[0]} where rank {rank} {other}; all ranks must make "
                    f"the same collective calls, with tensors of the same shape and dtype"
                )

    def check_all_received(self) -> None:
        """Raise RunError if a message of ``send_receive`` would miss a cut or a checkpoint. Collective."""
        if self._mailbox is not None and sum(self.comm.all_gather(self._balance, "count messages")):
            raise RunError(
                f"{self.name} has sent a message with send_receive that no rank has received; receive it in the same "
                f"step, and keep it in self.state to use it later"
            )

    def close(self) -> None:
        """Stop receiving."""
        if self._mailbox is not None:
            self._mailbox.close()

    @contextmanager
    def _collective(self, call: str, tensor: object, copies: int = 1) -> Iterator[str]:
        """Check a collective, yield its label, and count the tensor as sent ``copies`` times."""
        self._check_may_wait(call)
        if not isinstance(tensor, Tensor) or tensor.layout != torch.strided:
            raise RunError(f"{self.name} calls {call} with a {type(tensor).__name__}; give one dense tensor")
        with self._blocked():
            self.compare_call(f"calls {call} with {tensor.dtype} of shape {tuple(tensor.shape)}")
            yield f"{call} in {self.name}.{self.hook}"
        if self.comm.size > 1:
            self._counters().count_all_reduce(copies * tensor.nbytes)

    @contextmanager
    def _blocked(self) -> Iterator[None]:
        start = time.perf_counter()
        yield
        self._counters().seconds_blocked += time.perf_counter() - start

    def _check_may_wait(self, call: str) -> None:
        if self._is_asynchronous:
            raise RunError(f"{self.name} sets is_asynchronous, but {call} waits for other ranks; use send")
        self._check_hook(call, STEP_HOOKS)

    def _check_hook(self, call: str, allowed: tuple[str, ...]) -> None:
        if self.hook not in allowed:
            raise RunError(f"{self.name} calls {call} outside a step; call it in {' or '.join(allowed)}")

    def _checked_rank(self, argument: str, rank: int) -> int:
        if not 0 <= operator.index(rank) < self.comm.size:
            raise RunError(f"{self.name} got {argument}={rank}; give a rank from 0 to {self.comm.size - 1}")
        return int(rank)

    def _pack(self, message: Any, to: int) -> Outgoing:
        try:
            return Outgoing(*pack_message(message), to)
        except (TypeError, ValueError) as error:
            raise RunError(
                f"{self.name} cannot send this message ({error}); give tensors, numbers and text, in dicts and lists, "
                f"of less than 2 GiB together"
            ) from error

    def _count_sent(self, outgoing: Outgoing) -> None:
        self._counters().sent += 1
        self._counters().bytes_sent += outgoing.packed.nbytes
