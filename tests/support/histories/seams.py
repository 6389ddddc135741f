"""Where the product meets the simulation: subprocesses, the clock, signal handlers, and the process of a run."""

import contextlib
import copy
import functools
import os
import runpy
import shutil
import signal
import subprocess
import sys
import time
import types
import warnings
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module, metadata
from unittest import mock

import typer.main
import yaml

from structlearn.hpc.config import yaml_io
from structlearn.hpc.locks import lease
from structlearn.jobs.ranks import job_controller
from structlearn.jobs.sweep.state import provenance
from tests.support.histories.cluster import as_process
from tests.support.histories.training import FabricatedRun

_SLURM_COMMANDS = ("sbatch", "squeue", "scancel", "scontrol", "srun")
_PROMOTE = "structlearn.jobs.commands.promote"
# These take longer than most commands, and always give the same.
_get_command = functools.cache(typer.main.get_command)
_package_version = functools.cache(metadata.version)
_installed_packages = functools.cache(provenance.installed_packages)
_verify_structure = functools.lru_cache(1000)(yaml_io.verify_structure)
_parse_yaml = yaml.load


@functools.lru_cache(1000)
def _parse_once(text, loader):
    return _parse_yaml(text, loader)


def _load_yaml(stream, Loader):  # noqa: N803 - PyYAML's name
    """Parse each text once. Every caller gets its own values."""
    return copy.deepcopy(_parse_once(stream, Loader)) if isinstance(stream, str) else _parse_yaml(stream, Loader)


def begin_process():
    """Forget what a real process would have to find out for itself."""
    provenance.collect_provenance.cache_clear()


class Clock:
    """The real time, plus all that was slept. While a command sleeps, jobs notice what it has told them."""

    def __init__(self, cluster):
        self._cluster, self.skipped_s, self.in_command = cluster, 0.0, False

    def sleep(self, seconds):
        self.skipped_s += seconds
        if self._cluster.current is None:
            self._cluster.end_cancelled_jobs()
            for job in self._cluster.running():
                self._cluster.step(job)
        elif self.in_command:  # perhaps for the lock that the command holds
            self._cluster.wait_for_turn()


class FakeProcess:
    """A `subprocess.Popen` of SLURM's commands, or of `promote`, which runs when its job next waits."""

    cluster = None
    __class_getitem__ = classmethod(types.GenericAlias)

    def __init__(self, line, *, env=None, **_):
        self.args, cluster = [str(word) for word in line], self.cluster
        self._environment = dict(os.environ if env is None else env)
        self.returncode, self._out, self._err = 0, "", ""
        if _PROMOTE in self.args:
            self.returncode = None
            cluster.current.helpers.append(self.wait)
        elif self.args[0] != "srun":
            assert self.args[0] in _SLURM_COMMANDS, f"the simulation has no program for {self.args}"
            self.returncode, self._out, self._err = getattr(cluster, self.args[0])(self.args[1:], self._environment)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass

    def communicate(self, *_, **__):
        self.wait()
        return self._out, self._err

    def wait(self, timeout=None):
        if self.returncode is None:
            self.returncode = 0
            arguments = self.args[self.args.index(_PROMOTE) :]
            with as_process(".", self._environment, sys.stdout), mock.patch.object(sys, "argv", arguments):
                self._promote()
        return self.returncode

    poll = wait

    def _promote(self):
        begin_process()
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", ".*found in sys.modules", RuntimeWarning)
                runpy.run_module(_PROMOTE, run_name="__main__")
        except SystemExit as ending:
            print(ending.code or "")
            self.returncode = int(bool(ending.code))


@contextlib.contextmanager
def simulating(world):
    """Connect the product to the cluster and the clock of a world."""
    cluster, clock = world.cluster, world.clock
    which, install, now, monotonic, strftime = shutil.which, signal.signal, time.time, time.monotonic, time.strftime

    def install_handler(number, handler):
        if cluster.current is None:
            return install(number, handler)
        before = cluster.current.handlers.get(number, signal.SIG_DFL)
        cluster.current.handlers[number] = handler
        return before

    for command in ("submit", "retry", "cancel", "status", "collect", "clean"):
        import_module(f"structlearn.jobs.commands.{command}")  # first, so that no module keeps one world's clock
    provenance.code_version()  # it asks git, once
    replacements = [
        (subprocess, "Popen", FakeProcess),
        (FakeProcess, "cluster", cluster),
        (job_controller, "RunProcess", functools.partial(FabricatedRun, world)),
        (
            shutil,
            "which",
            lambda name, *more, **named: name if name in _SLURM_COMMANDS else which(name, *more, **named),
        ),
        (signal, "signal", install_handler),
        (time, "sleep", clock.sleep),
        (time, "time", lambda: now() + clock.skipped_s),
        (time, "monotonic", lambda: monotonic() + clock.skipped_s),
        (time, "strftime", lambda form, at=None: strftime(form, at or time.localtime(time.time()))),
        (
            ThreadPoolExecutor,
            "map",
            lambda _, call, *items: map(call, *items, strict=False),
        ),  # quicker, and in one order
        (lease, "_start_without_signals", lambda _: None),  # a lock's heartbeat is only for other machines
        (os, "fsync", lambda _: None),
        (typer.main, "get_command", _get_command),
        (yaml, "load", _load_yaml),
        (yaml_io, "verify_structure", _verify_structure),
        (metadata, "version", _package_version),
        (provenance, "installed_packages", _installed_packages),
    ]
    with contextlib.ExitStack() as stack:
        for owner, name, replacement in replacements:
            stack.enter_context(mock.patch.object(owner, name, replacement))
        stack.enter_context(mock.patch.dict(os.environ, clear=True))  # each step replaces all variables, and back
        stack.callback(begin_process)
        try:
            yield
        finally:
            for job in cluster.running():
                cluster.lose(job)
