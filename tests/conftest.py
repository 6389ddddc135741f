"""What all tests share: ranks of MPI as a fixture, and a run compared with another bit for bit."""

import gc
import math
import os
import random
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
import types
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import hypothesis
import numpy as np
import psutil
import pytest
import pytest_timeout
import torch
from devices import ON_CUDA, SIMULATED

from structlearn.hpc.runtime.pidfd import open_pidfd
from structlearn.hpc.runtime.stop_signals import STOP_SIGNALS
from structlearn.hpc.startup.process_setup import freeze_objects
from tests.support import hanging
from tests.support.transports import TRANSPORTS
from tests.support.warm.start import start as start_warm_parents
from tests.support.with_sgd import sgd_arguments

ROOT = Path(__file__).parent.parent
Started = subprocess.CompletedProcess[str]
SUPPORT = ROOT / "tests" / "support"
WARM = SUPPORT / "warm"
signal.signal(signal.SIGINT, signal.default_int_handler)  # ignored, where a shell has started this in the background
signal.signal(signal.SIGTERM, signal.default_int_handler)  # whatever ends the tests, they put away what they started
hypothesis.settings.register_profile(  # no test asserts a time
    "seeded", derandomize=True, deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("seeded")
BEGUN = time.monotonic()
OWN = pytest.StashKey[str]()
BEFORE = pytest.StashKey[list[int]]()
HANDLERS = {number: signal.getsignal(number) for number in STOP_SIGNALS}


def pytest_addoption(parser: pytest.Parser) -> None:
    """Which way the messages of ranks go; which MPI library moves them is this Python's affair."""
    parser.addoption("--transport", choices=tuple(TRANSPORTS), default="shm", help="how messages between ranks travel")
    parser.addoption("--within", type=float, default=math.inf, help="seconds after which no test is started")


def pytest_configure(config: pytest.Config) -> None:
    """Name the folder of the warm processes, if ``gate.py`` has not, and hide the user's preset for a site."""
    os.environ["STRUCTLEARN_SITE"] = ""
    if "PYTEST_WARM" not in os.environ:
        os.environ["PYTEST_WARM"] = config.stash[OWN] = tempfile.mkdtemp(prefix=f"warm-{os.getpid()}-")
    # Otherwise, tests of the cluster `local` would queue behind the user's own sweeps.
    os.environ["STRUCTLEARN_LOCAL"] = str(Path(os.environ["PYTEST_WARM"], "slots"))


def pytest_collection() -> None:
    """Collecting imports modules, which are no garbage."""
    gc.disable()


def pytest_collectstart() -> None:
    """Tensors and modules in ``parametrize`` are drawn while their file is imported."""
    _seed()


def _seed() -> None:
    """Seed the global generators, so that a test draws the same numbers in every run."""
    random.seed(0)
    np.random.seed(0)  # noqa: NPY002
    torch.default_generator.manual_seed(0)


def pytest_collection_finish() -> None:
    """What is loaded by now stays: not to look for garbage in it, and seldom elsewhere, makes tests a tenth quicker."""
    gc.collect()
    freeze_objects()
    gc.set_threshold(20_000)
    gc.enable()
    # For a device that is not initialized, torch.manual_seed formats the stack: thrice in each call, 5 ms under pytest.
    for device in ("cuda", "mtia", "xpu"):
        if hasattr(module := sys.modules.get(f"torch.{device}"), "traceback"):
            module.traceback = types.SimpleNamespace(format_stack=list)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Seed the test and its fixtures; leave out what is not started in time."""
    _seed()
    if time.monotonic() - BEGUN > item.config.getoption("--within"):
        pytest.skip("no time is left")


def pytest_unconfigure(config: pytest.Config) -> None:
    """Remove the folder of the warm processes."""
    if OWN in config.stash:
        shutil.rmtree(config.stash[OWN], ignore_errors=True)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """Processes that are there now are not this test's own: if it hangs, others go on with them."""
    item.stash[BEFORE] = psutil.pids()


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item: pytest.Item) -> Iterator[Any]:
    """A test that hangs ends with a word on who waits for whom."""
    item.stash[BEFORE] = psutil.pids()
    done = yield
    fail = signal.getsignal(signal.SIGALRM)

    def tell(number: int, frame: Any) -> None:
        if pytest_timeout.is_debugging():
            return
        item.add_report_section("call", "processes that the test had started", hanging.where_all_stand())
        hanging.end_all(item.stash[BEFORE])
        fail(number, frame)

    signal.signal(signal.SIGALRM, tell)
    return done


@pytest.fixture(scope="session")
def cold(request: pytest.FixtureRequest) -> dict[str, str]:
    """The environment of a process that must not think it is inside this one's launcher."""
    hidden = ("SLURM_", "PMI_", "PMIX_", "OMPI_", "STRUCTLEARN_")
    env = {key: value for key, value in os.environ.items() if not key.startswith(hidden)} | {"STRUCTLEARN_SITE": ""}
    env["STRUCTLEARN_LOCAL"] = os.environ["STRUCTLEARN_LOCAL"]
    path = os.pathsep.join(map(str, [SUPPORT / "cuda", ROOT] if ON_CUDA else [ROOT]))
    return env | {"OMP_NUM_THREADS": "1", "PYTHONPATH": path} | TRANSPORTS[request.config.getoption("--transport")]


@pytest.fixture(scope="session")
def environment(cold: dict[str, str]) -> dict[str, str]:
    """The same, and Python starts with its libraries loaded: see tests/support/warm. It needs Linux 5.3."""
    if ON_CUDA and not SIMULATED:  # an import may start the driver, which does not survive a fork
        return cold
    try:
        os.close(open_pidfd(os.getpid()))
    except OSError:
        return cold
    start_warm_parents(cold)
    return cold | {"PYTHONPATH": f"{WARM}{os.pathsep}{cold['PYTHONPATH']}"}


@pytest.fixture(scope="session")
def onnx_registry_once() -> Iterator[None]:
    """Have torch build its table of ONNX functions once, and not for each export."""
    from torch.onnx._internal.exporter._registration import ONNXRegistry

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ONNXRegistry, "from_torchlib", staticmethod(cache(ONNXRegistry.from_torchlib)))
        yield


@pytest.fixture
def scalar_kernels() -> Iterator[None]:
    """Have torch.compile write plain C++ loops: probing the CPU's vector instructions takes longer than the kernels."""
    from torch._inductor import config

    with config.patch({"cpp.vec_isa_ok": False}):
        yield


@pytest.fixture
def last_batch_only() -> Iterator[None]:
    """See tests/support/recent_inputs.py."""
    from tests.support import recent_inputs

    with recent_inputs.last_batch_only():
        yield


@pytest.fixture
def one_layout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Render a figure's pdf in the layout found for its png, for tests that do not compare the pdf's bytes."""
    from structlearn.analysis import style

    render = style.render_figure

    def render_as_laid_out(figure: Any, kind: str) -> bytes:
        engine = figure.get_layout_engine()
        if kind == "pdf":
            figure.set_layout_engine(None)
        content = render(figure, kind)
        figure.set_layout_engine(engine)
        return content

    monkeypatch.setattr(style, "render_figure", render_as_laid_out)


@pytest.fixture(scope="module", autouse=True)
def _freeze_survivors() -> None:
    """Keep what earlier modules have imported out of later collections, which Trainer and the exporters ask for."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _signals_as_before() -> Iterator[None]:
    """A command that ends ignores signals from there on, in a fixture of a whole module too; the tests go on."""
    _handle_as_at_the_start()
    yield
    _handle_as_at_the_start()


def _handle_as_at_the_start() -> None:
    for number, handler in HANDLERS.items():
        signal.signal(number, handler)


@pytest.fixture(scope="module", autouse=True)
def _path_as_before_the_module() -> Iterator[None]:
    """What a fixture of a whole module adds to ``sys.path`` lasts until that module ends."""
    with _restoring_path():
        yield


@pytest.fixture(autouse=True)
def _path_as_before_the_test() -> Iterator[None]:
    """Loading a user's code adds the working folder to ``sys.path``, where later tests would find this one's files."""
    with _restoring_path():
        yield


@contextmanager
def _restoring_path() -> Iterator[None]:
    """Restore ``sys.path``, but keep a library's own folder: setuptools adds one only when it is first imported."""
    before = list(sys.path)
    yield
    added = [folder for folder in sys.path if folder not in before]
    sys.path[:] = before + [folder for folder in added if Path(folder).is_relative_to(sysconfig.get_path("purelib"))]


@pytest.fixture
def train(tmp_path: Path, environment: dict[str, str]) -> Callable[..., Started]:
    """Run ``structlearn train`` with overrides. Without an optimizer it takes SGD; with ``sgd=False``, the default."""

    def run(
        *arguments: str,
        env: dict[str, str] | None = None,
        program: tuple[str, ...] = ("-m", "structlearn.jobs"),
        sgd: bool = True,
        **options: Any,
    ) -> Started:
        command = [sys.executable, *program, "train", *arguments]
        if sgd:
            command += sgd_arguments(arguments, tmp_path)
        return subprocess.run(
            command,
            env=environment | (env or {}),
            cwd=tmp_path,
            text=True,
            check=False,
            **{"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options},
        )

    return run


@pytest.fixture
def ranks(environment: dict[str, str]) -> Callable[..., Started]:
    """Run a Python file on N ranks of MPI; ``path``: where they find modules, too."""

    def run(
        number: int,
        *program: str,
        env: dict[str, str] | None = None,
        path: Path | None = None,
        tolerant: bool = False,
    ) -> Started:
        from structlearn.jobs.ranks.mpi_launch import find_mpiexec, mpiexec_command

        line = mpiexec_command(find_mpiexec(), number, [sys.executable, *program], tolerant=tolerant)
        found = {"PYTHONPATH": f"{environment['PYTHONPATH']}{os.pathsep}{path}"} if path else {}
        return subprocess.run(line, env=environment | found | (env or {}), capture_output=True, text=True, check=False)

    return run
