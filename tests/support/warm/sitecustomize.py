"""Hand this Python process over to one that has its libraries loaded, before it has done anything.

Python imports this file when it starts, wherever this folder is on PYTHONPATH and ``PYTEST_WARM`` names the folder of
``parent.py``. What is left of this process then stands between whoever started it and the process that does the work:
it passes signals on, and ends as that one ends. If it is killed, the parent kills the other. Where no parent takes the
program, Python starts again, as it always does.
"""

import os
import sys

from shown import COMMAND, ENVIRONMENT, TAKEN, address, show, without_unbuffered


def _plain():
    """Is this a program without options for Python itself, except for torchrun's ``-u``?"""
    is_worker = "TORCHELASTIC_RUN_ID" in os.environ  # submitit passes -u too, and SLURM must see all of its job
    argv = without_unbuffered(sys.orig_argv) if is_worker else sys.orig_argv
    program = "".join(argv[1:2])
    return program in {"-c", "-m"} or program.endswith(".py")


def _inherited():
    """The descriptors that this process was started with."""
    found = []
    for name in os.listdir("/proc/self/fd"):
        try:
            if os.get_inheritable(int(name)):
                found.append(int(name))
        except OSError:  # that of the listing itself
            continue
    return sorted(found)


def _hand_over(folder):
    import _signal as signal  # like marshal, built in: `signal` and `json` take a fifth of this process's time
    import _socket
    import marshal
    import resource

    signals = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP, signal.SIGQUIT)
    ignored = [number for number in signals if signal.getsignal(number) == signal.SIG_IGN]
    limits = [getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")]
    descriptors, umask = _inherited(), os.umask(0)
    os.umask(umask)
    request = {
        "pid": os.getpid(),
        "argv": sys.orig_argv,
        "path": sys.path,
        "cwd": os.getcwd(),
        "environ": dict(os.environ),
        "umask": umask,
        "nice": os.nice(0),
        "limits": [(kind, resource.getrlimit(kind)) for kind in limits],
        "cores": list(os.sched_getaffinity(0)),
        "ignored": ignored,
        "descriptors": descriptors,
    }
    text = marshal.dumps(request)
    parent = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM)
    rights = b"".join(each.to_bytes(4, sys.byteorder) for each in descriptors)
    name = f"{os.path.basename(sys.prefix)}-{os.environ.get('PYTEST_DEVICE', 'cpu')}"
    # Tests can see the other process, and signal this one, before it has read the answer.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    try:
        # One of two: in each, sets and dicts have another order, and what depends on it still shows.
        parent.connect(address(f"{folder}/{name}-{os.getpid() % 2}"))
        parent.sendmsg([len(text).to_bytes(8, "big")], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, rights)])
        parent.sendall(text)
        taken = parent.recv(1) == TAKEN
    except OSError:  # the parent has ended
        taken = False
    if not taken:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.execve(sys.executable, sys.orig_argv, {key: os.environ[key] for key in os.environ if key != "PYTEST_WARM"})
    for part in (COMMAND, ENVIRONMENT):  # whoever looks for this program must find the other process
        show(part, ())
    for each in descriptors:  # whoever reads the other end must see when the other process closes them
        os.close(each)
    for number in set(signals) - set(ignored):
        signal.signal(number, lambda number, _: parent.send(bytes([number])))
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    if "STRUCTLEARN_RANKS" in os.environ:  # such a rank asks the kernel to end it with its parent, which is ours
        import ctypes

        ctypes.CDLL(None).prctl(1, signal.SIGKILL, 0, 0, 0)
    status = parent.recv(4)
    code = os.waitstatus_to_exitcode(int.from_bytes(status, "big")) if status else 70
    if code >= 0:
        os._exit(code)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if -code not in {signal.SIGKILL, signal.SIGSTOP}:
        signal.signal(-code, signal.SIG_DFL)
    os.kill(os.getpid(), -code)


if "PYTEST_WARM" in os.environ and _plain():
    _hand_over(os.environ["PYTEST_WARM"])
if "PYTEST_DEVICE" in os.environ:  # this file hides the sitecustomize of ../cuda
    import device_startup

    device_startup.prepare_process()
