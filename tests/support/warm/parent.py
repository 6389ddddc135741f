"""A Python process that has loaded what ranks and commands need, and forks one for each that a test starts.

To import torch and what comes with it takes seconds of a core, and the tests start more than a thousand processes. A
fork takes hundredths, before MPI starts and before anything of the test has run. ``sitecustomize.py`` beside this file
asks for it; mpiexec, srun and the command itself start Python as they always do.

python parent.py SOCKET PID     serves until the process PID ends
"""

import atexit
import contextlib
import ctypes
import fcntl
import gc
import importlib
import importlib.util
import inspect
import io
import linecache
import marshal
import os
import resource
import runpy
import selectors
import shutil
import signal
import socket
import struct
import sys
import tempfile
import threading
import time
import types
import weakref
from pathlib import Path

from cost_log import log_forked_process, log_warm_up, record_lines_of_forked_process
from shown import COMMAND, ENVIRONMENT, TAKEN, address, show, without_unbuffered

from structlearn.hpc.runtime.pidfd import open_pidfd

LIBRARIES = ("torch._dynamo", "torch.export", "torch.profiler", "mpi4py", "pytest")
OURS = (
    "structlearn.jobs.cli",
    "structlearn.jobs.commands.status",
    "structlearn.jobs.commands.submit",
    "structlearn.jobs.ranks.start_training",
    "structlearn.hpc.run",
)
FIRST_RUNS = (
    ("resumed", "--epochs 1 --model.norm batch --model.dropout 0.1 --optimizer.name sgd"),
    ("resumed", "--epochs 2 --model.norm batch --model.dropout 0.1 --optimizer.name sgd"),
    ("pruned", "--epochs 2 --model.norm batch --pruning.name scalp --optimizer.name alrao"),
)
"""Folders and options of the runs that this process trains before it forks."""
_READ = ("HDF5_", "KMP_", "MKL_", "MPI4PY_LIBMPI", "OMP_", "OPENBLAS_", "PYTHON", "TORCH", "UCX_")
"""How variables begin that Python and its libraries read when they are loaded."""
_NOT_SETTINGS = (
    *("PYTHONPATH", "KMP_DUPLICATE_LIB_OK", "KMP_INIT_AT_FORK", "TORCHINDUCTOR_CACHE_DIR"),
    *("TORCHELASTIC_", "TORCH_NCCL_ASYNC_ERROR_HANDLING"),
)
"""Where to look, what scikit-learn and torch set in any process that uses them, and what is read only later."""
_ASKED_BY = "PYTEST_WARM_ASKED_BY"


class Parent:
    """Forks a child for each request, and stands between it and the process that asked.

    Args:
        path: of the socket where it is asked.
        owner: the process whose end is its own.
    """

    def __init__(self, path, owner):
        self.listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.listener.bind(address(path))
        self.listener.listen(100)
        self.children = {}  # by connection: the child's process number, a descriptor of it, and its environment
        self.selector = selectors.DefaultSelector()
        self.selector.register(open_pidfd(owner), selectors.EVENT_READ, None)
        self.selector.register(self.listener, selectors.EVENT_READ, None)

    def serve(self):
        """Returns in the children only, with the request."""
        while True:
            for key, _ in self.selector.select():
                if key.fileobj is self.listener:
                    if request := self.fork():
                        return request
                elif key.data is None:  # the tests are over
                    for pid, *_ in self.children.values():
                        os.kill(pid, signal.SIGKILL)
                    shutil.rmtree(os.path.dirname(sys.argv[1]), ignore_errors=True)
                    sys.exit()
                elif key.data in self.children:
                    self.attend(key)

    def fork(self):
        """The next request, in its child; nothing in the parent."""
        connection, _ = self.listener.accept()
        request, descriptors = _receive(connection)
        if request is None or not suits(request):
            for each in descriptors:
                os.close(each)
            connection.close()
            return None
        if (pid := os.fork()) == 0:
            for other in [*self.selector.get_map().values()]:
                (os.close if isinstance(other.fileobj, int) else socket.socket.close)(other.fileobj)
            self.selector.close()
            connection.close()
            _take(descriptors, request["descriptors"])
            return request
        for each in descriptors:
            os.close(each)
        with contextlib.suppress(OSError):  # who asked has been killed, which its end of the connection says as well
            connection.send(TAKEN)
        self.children[connection] = pid, open_pidfd(pid), request["environ"]
        self.selector.register(connection, selectors.EVENT_READ, connection)
        self.selector.register(self.children[connection][1], selectors.EVENT_READ, connection)
        return None

    def attend(self, key):
        """A signal for a child, its end, or that of the process that it stands for."""
        pid, descriptor, environ = self.children[key.data]
        if key.fileobj is key.data:
            try:
                said = key.data.recv(1)
            except ConnectionResetError:  # it was killed before it read the answer
                said = b""
            if said:
                os.kill(pid, said[0])
                return
            os.kill(pid, signal.SIGKILL)
        _, status, usage = os.wait4(pid, 0)
        log_forked_process(environ, usage)
        with contextlib.suppress(OSError):  # who asked has been killed
            key.data.send(status.to_bytes(4, "big"))
        for each in (key.data, descriptor):
            self.selector.unregister(each)
        os.close(descriptor)
        key.data.close()
        del self.children[key.data]


def _receive(connection):
    """A request, and the descriptors that came with it; None in place of the first where who asked has been killed."""
    head, rights, *_ = connection.recvmsg(8, socket.CMSG_SPACE(4 * 250))
    descriptors = struct.unpack(f"{len(rights[0][2]) // 4}i", rights[0][2]) if rights else ()
    left, text = int.from_bytes(head, "big"), b""
    while len(text) < left:
        if not (more := connection.recv(left - len(text))):
            break
        text += more
    return marshal.loads(text) if descriptors and len(text) == left else None, descriptors


def _take(descriptors, places):
    """Put what was inherited where it was."""
    free = max(places, default=0) + 1
    high = [fcntl.fcntl(each, fcntl.F_DUPFD, free) for each in descriptors]
    for each in descriptors:
        os.close(each)
    for each, place in zip(high, places, strict=True):
        os.dup2(each, place)
        os.close(each)


def _settings(environ):
    """What Python and its libraries read when they are loaded."""
    return {key: value for key, value in environ.items() if key.startswith(_READ) and not key.startswith(_NOT_SETTINGS)}


SETTINGS = _settings(os.environ)


def suits(request):
    """Is what was loaded here what the program would load? Not with other settings, nor beside files of these names."""
    loaded = {name.partition(".")[0] for name in sys.modules}
    cwd = request["cwd"]
    before = [_first(request["argv"], cwd), *(os.path.join(cwd, path) for path in request["path"])]
    before = before[: next((place for place, path in enumerate(before) if path in sys.path[1:]), len(before))]
    reasons = loaded & {name for path in before if path != sys.path[0] for name in _module_names(path)}
    reasons |= {key for key, _ in _settings(request["environ"]).items() ^ SETTINGS.items()}
    if reasons:
        print("cold start:", *sorted(reasons), flush=True)  # gate.py counts these lines
    return not reasons


def _module_names(folder):
    """What Python could import from a folder: neither a program `structlearn` nor a table `random.csv`."""
    try:
        return [path.name if path.is_dir() else inspect.getmodulename(path) for path in Path(folder).iterdir()]
    except OSError:
        return []


def _first(argv, cwd):
    """Where Python looks first for what a program imports."""
    program = without_unbuffered(argv)[1]
    return cwd if program in {"-c", "-m"} else os.path.dirname(os.path.normpath(os.path.join(cwd, program)))


def become(request):
    """Take the other process's place, as far as a program can tell."""
    # The parent's group is orphaned. When a member of such a group ends, the kernel may send SIGHUP and SIGCONT to all
    # of it, if one is stopped: that would wake a rank that another test has frozen.
    if "LAB_FOLDER" in request["environ"]:
        _join_host(request["pid"], request["environ"])
    else:
        os.setpgid(0, 0)
    os.chdir(request["cwd"])
    os.umask(request["umask"])
    with contextlib.suppress(PermissionError):  # only the superuser may ask for more than the parent has
        os.setpriority(os.PRIO_PROCESS, 0, request["nice"])
    os.sched_setaffinity(0, request["cores"])
    for kind, values in request["limits"]:
        resource.setrlimit(kind, values)
    for number in request["ignored"]:
        signal.signal(number, signal.SIG_IGN)
    libc = ctypes.CDLL(None)
    # What was loaded before the fork is not taken down, which takes longer than most tests: that would come after this.
    libc.on_exit(libc._exit, None)
    libc.prctl(0x59616D61, -1)  # py-spy may look into it, where only a parent may else
    # Ranks of other tests share the cores, which a rank cannot see: it would take them for its busy waiting.
    os.sched_yield = lambda: time.sleep(1e-4)
    os.environ.clear()
    os.environ.update(request["environ"])
    sys.modules["numpy"].random.seed()  # torch and Python's own generator do so by themselves
    show(COMMAND, request["argv"])
    show(ENVIRONMENT, [f"{key}={value}" for key, value in {**request["environ"], _ASKED_BY: request["pid"]}.items()])
    # The command looks which ranks it has started itself: for those that were forked here, look at who asked for them.
    watch = sys.modules["structlearn.jobs.ranks.mpi_launch"]
    started_here = watch._is_descendant
    watch._is_descendant = lambda pid: started_here(_started_by(pid))


def _join_host(pid, environ):
    """Move to the host of ``tests/hosts/lab.py`` on which a process runs."""
    os.setsid()  # as after a login there; in the parent's session, all hosts would have one share of the cores
    if "OMPI_COMM_WORLD_RANK" in environ:  # such a rank looks for mpiexec among its ancestors
        os.getppid = lambda: pid
    for kind in ("net", "uts", "ipc", "mnt"):
        theirs = Path(f"/proc/{pid}/ns/{kind}")
        if theirs.readlink() != Path(f"/proc/self/ns/{kind}").readlink():
            with theirs.open("rb") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0, f"cannot join {theirs}"


def _started_by(pid):
    """The process that asked for a child of a parent; any other is itself."""
    try:
        variables = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return pid
    return next((int(each.partition(b"=")[2]) for each in variables if each.startswith(_ASKED_BY.encode())), pid)


def _unbuffered(stream):
    file = io.FileIO(stream.fileno(), "w", closefd=False)
    return io.TextIOWrapper(file, stream.encoding, stream.errors, write_through=True)


def run(argv, path):
    """The program, as ``python`` runs it."""
    if argv[1] == "-u":
        sys.stdout = sys.__stdout__ = _unbuffered(sys.stdout)
        sys.stderr = sys.__stderr__ = _unbuffered(sys.stderr)
    kind, *rest = without_unbuffered(argv)[1:]
    if kind in {"-c", "-m"}:
        program, *rest = rest
    sys.argv = [kind, *rest]
    sys.path[:] = ["" if kind == "-c" else _first(argv, os.getcwd()), *path]
    importlib.invalidate_caches()
    if kind == "-m":
        sys.modules.pop(program, None)
        runpy.run_module(program, run_name="__main__", alter_sys=True)
    elif kind == "-c":
        sys.modules["__main__"] = main = types.ModuleType("__main__")
        code = compile(program, "<string>", "exec")
        linecache._register_code(code, program, "<string>")  # as Python does, so that tracebacks quote it
        exec(code, vars(main))
    else:
        runpy.run_path(kind, run_name="__main__")  # noqa: TID251


def end(code, number=None):
    """End as Python does, or by a signal, but for taking down what is loaded, which takes longer than most tests."""
    threading._shutdown()
    atexit._run_exitfuncs()
    if (mpi := sys.modules.get("mpi4py.MPI")) and mpi.Is_initialized() and not mpi.Is_finalized():
        mpi.Finalize()
    for stream in (sys.stdout, sys.stderr):
        if stream is not None:
            stream.flush()
    libc = ctypes.PyDLL(None)
    libc.fflush(None)
    if number:
        signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)
    libc.exit(code)  # what C libraries do at the end, MPI's last word to its launcher among it


def warm_up():
    """Do what every command and rank would do for the first time: load MPI's library, build validators, and train."""
    numbers = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
    handlers = {number: signal.getsignal(number) for number in numbers}
    importlib.util.find_spec("mpi4py.MPI")  # loads the library, and does not start it
    for section in sys.modules["structlearn.methods.options"].SECTIONS.values():
        with contextlib.suppress(ValueError):
            section(no_such_option=0)
    if "PYTEST_DEVICE" not in os.environ:  # CUDA does not survive a fork
        _train_first_runs()
    for number, handler in handlers.items():
        if handler is not None:
            signal.signal(number, handler)


def _train_first_runs():
    command = sys.modules["structlearn.jobs.cli"].app
    words = ["train", "--data.name", "digits", "--data.batch_size", "256", "--model.widths", "[8]"]
    with tempfile.TemporaryDirectory() as folder:
        for name, options in FIRST_RUNS:
            with contextlib.suppress(Exception, SystemExit):  # the tests report what is wrong
                command([*words, *options.split(), "--run_dir", f"{folder}/{name}"], standalone_mode=False)
    sys.stdout.flush()


def main():
    parent = Parent(sys.argv[1], int(sys.argv[2]))
    if os.fork():  # whoever has started it need not wait: it can be asked
        os._exit(0)
    importlib.import_module(
        "structlearn.hpc.startup.process_setup"
    ).set_up_process()  # as a rank does, which here finds torch loaded
    for name in (*LIBRARIES, *OURS):
        importlib.import_module(name)
    warm_up()
    for each in weakref.finalize._registry:  # what is loaded here is not taken down in each child
        each.atexit = False
    gc.collect()
    gc.freeze()
    log_warm_up()
    asked = parent.serve()
    become(asked)
    record_lines_of_forked_process()
    try:
        run(asked["argv"], asked["path"])
    except SystemExit as asked_for:
        code = asked_for.code
        if not isinstance(code, int | None):
            print(code, file=sys.stderr)
            code = 1
        end(code or 0)
    except BaseException as error:  # noqa: BLE001 - as Python does
        while (trace := error.__traceback__) and trace.tb_frame.f_code.co_filename == __file__:
            error.__traceback__ = trace.tb_next
        sys.last_value = error
        sys.excepthook(type(error), error, error.__traceback__)
        end(1, signal.SIGINT if isinstance(error, KeyboardInterrupt) else None)
    end(0)


if __name__ == "__main__":
    main()
