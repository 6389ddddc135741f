"""``pytest --device cuda``: run the tests on a GPU if there is one, and otherwise on simulated devices.

A run takes the device by itself, through ``compute.device: auto``. A test of the library gets it from ``placement``.
This is a plugin and no conftest, because the simulation must be loaded before torch.
"""

import os
import runpy
import tempfile
from pathlib import Path

import device_startup
import pytest
import simulated_cuda
from simulated_cuda.build import UnavailableError, build_library

HERE = Path(__file__).parent
TESTS = HERE.parents[1]
PLACED = ("unit/structlearn/", "unit/hpc/exchange/", "unit/hpc/own_loop/", "unit/hpc/script/")
"""The tests that play the part of a user's script. Others ask for it with the mark ``placed``."""
DEVICE_FOLDERS = (
    "parallel/",
    "unit/examples/",
    "unit/hpc/",
    "unit/jobs/cli/",
    "unit/jobs/commands/",
    "unit/structlearn/",
)
"""Their tests get the marker ``device``, except in ``HOST_FOLDERS``."""
HOST_FOLDERS = ("unit/hpc/config/", "unit/hpc/locks/", "unit/hpc/machine/")
UNAVAILABLE = pytest.StashKey[str]()


def pytest_addoption(parser):
    parser.addoption("--device", choices=("cpu", "cuda"), default="cpu", help="cuda: a GPU, or else a simulated one")
    parser.addoption("--require-device", action="store_true", help="fail, not skip, if there is neither")


def pytest_load_initial_conftests(early_config):
    options = early_config.known_args_namespace
    os.environ.pop(device_startup.DEVICE_VARIABLE, None)
    gpus = runpy.run_path(str(TESTS.parent / "hpc" / "machine" / "gpus.py"))  # noqa: TID251 - an import would precede its hook
    has_gpu = gpus["count_cuda_devices"]() > 0
    if options.device == "cpu":
        if has_gpu:
            os.environ["CUDA_VISIBLE_DEVICES"] = ""
        return
    if has_gpu and not gpus["torch_gpu_platform"]():
        raise pytest.UsageError("--device cuda: this machine has a GPU, but torch is a CPU build; install one for it")
    if not has_gpu:
        try:
            os.environ[simulated_cuda.LIBRARY_VARIABLE] = str(build_library())
        except UnavailableError as error:
            early_config.stash[UNAVAILABLE] = reason = f"there is no GPU, and none can be simulated: {error}"
            if options.require_device:
                raise pytest.UsageError(reason) from error
            return
    os.environ[device_startup.DEVICE_VARIABLE] = "cuda"
    os.environ["HF_HUB_OFFLINE"] = "1"  # on CUDA, transformers would download kernels
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(HERE), os.environ.get("PYTHONPATH")]))
    device_startup.prepare_process()


def pytest_configure(config):
    if device_startup.DEVICE_VARIABLE in os.environ:
        config.pluginmanager.register(OnDevice())


def pytest_itemcollected(item):
    name = item.nodeid.removeprefix("tests/")
    if name.startswith(DEVICE_FOLDERS) and not name.startswith(HOST_FOLDERS):
        item.add_marker("device")


def pytest_collection_modifyitems(config, items):
    unsuitable = "cpu" if config.getoption("--device") == "cuda" else "gpu"
    config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker(unsuitable)])
    items[:] = [item for item in items if not item.get_closest_marker(unsuitable)]
    if UNAVAILABLE in config.stash:
        for item in items:
            item.add_marker(pytest.mark.skip(reason=config.stash[UNAVAILABLE]))


class OnDevice:
    """Places the tensors of tests, and counts the tests that really use the device."""

    def __init__(self):
        import placement
        import torch

        self._placement, self._cuda = placement, torch.cuda
        self._use_log = tempfile.NamedTemporaryFile(prefix="cuda-processes-")  # noqa: SIM115 - see pytest_unconfigure
        self._ran = self._used = self._uses_before = 0
        os.environ[simulated_cuda.USE_LOG_VARIABLE] = self._use_log.name
        if torch.cuda.device_count() < simulated_cuda.DEVICES:
            os.environ[device_startup.SHARE_VARIABLE] = "1"
        torch.cuda.init()
        placement.install()

    def pytest_report_header(self):
        return f"device: {self._cuda.device_count()} x {self._cuda.get_device_name()}"

    def pytest_collectstart(self, collector):
        self._begin(collector)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        self._begin(item)
        self._uses_before = self._uses()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, item, call):
        if call.when == "call":
            used = self._uses() != self._uses_before
            item.user_properties.append(("used_device", used))
            self._ran += 1
            self._used += used

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.write_line(f"{self._used} of {self._ran} tests used the device, here or in a subprocess")

    def pytest_unconfigure(self):
        self._use_log.close()

    def _begin(self, node):
        self._placement.enabled = node.nodeid.removeprefix("tests/").startswith(PLACED)
        self._placement.enabled |= node.get_closest_marker("placed") is not None
        self._cuda.default_generators[0].manual_seed(0)

    def _uses(self):
        allocations = self._cuda.memory_stats_as_nested_dict(0)["allocation"]["all"]["allocated"]
        return allocations, Path(self._use_log.name).stat().st_size
