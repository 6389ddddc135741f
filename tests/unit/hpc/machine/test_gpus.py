"""GPUs under ROCm and WSL2, on a machine that is made of files."""

from pathlib import Path

import pytest

from structlearn.hpc.machine import gpus


@pytest.fixture
def install(tmp_path, monkeypatch):
    """A function that installs a torch which finds two devices; /sys, /proc and /dev are those in `tmp_path`."""

    def made(cuda=None, hip=None):
        (tmp_path / "torch").mkdir()
        (tmp_path / "torch/version.py").write_text(f"cuda: Optional[str] = {cuda!r}\nhip: Optional[str] = {hip!r}\n")
        (tmp_path / "torch/__init__.py").write_text("class cuda:\n    device_count = lambda: 2\n")
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    monkeypatch.setattr(gpus, "Path", lambda path: Path(path) if path.endswith(".py") else tmp_path / path[1:])
    for name in ("torch_gpu_platform", "_count_with_torch"):
        monkeypatch.setattr(gpus, name, getattr(gpus, name).__wrapped__)
    return made


@pytest.fixture
def amd(tmp_path):
    """Two CPUs, four GPUs, and one whose properties cannot be read."""
    nodes = tmp_path / "sys/class/kfd/kfd/topology/nodes"
    (nodes / "6/properties").mkdir(parents=True)
    for number, simd in enumerate((0, 0, 440, 440, 440, 440)):
        (nodes / str(number)).mkdir()
        (nodes / f"{number}/properties").write_text(f"cpu_cores_count {0 if simd else 32}\nsimd_count {simd}\n")


@pytest.mark.usefixtures("amd")
@pytest.mark.parametrize(
    ("visible", "seen"),
    [
        ({}, 4),
        ({"ROCR": "1,2,3"}, 3),
        ({"ROCR": "0,GPU-DEADBEEFDEADBEEF"}, 2),
        ({"CUDA": "0,1"}, 2),
        ({"CUDA": "0,1,2,3", "HIP": "0"}, 1),
        ({"ROCR": "2,3", "HIP": "0,1,2"}, 2),
        ({"HIP": "-1"}, 0),
    ],
)
def test_rocm(install, visible, seen):
    install(hip="6.2.41133")
    assert gpus.count_cuda_devices({f"{key}_VISIBLE_DEVICES": value for key, value in visible.items()}) == seen


@pytest.mark.usefixtures("amd")
@pytest.mark.parametrize("cuda", [None, "12.4"])
def test_amd_does_not_count_for_another_torch(install, cuda):
    install(cuda=cuda)
    assert gpus.count_cuda_devices({}) == 0
    assert gpus.visible_devices_variable({"HIP_VISIBLE_DEVICES": "0"}) == "CUDA_VISIBLE_DEVICES"


@pytest.mark.parametrize(("build", "seen"), [({"cuda": "12.4"}, 2), ({"hip": "6.2"}, 2), ({}, 0)])
def test_wsl(install, tmp_path, build, seen):
    install(**build)
    (tmp_path / "dev").mkdir()
    (tmp_path / "dev/dxg").touch()
    assert gpus.count_cuda_devices({}) == seen
    assert gpus.count_cuda_devices({"CUDA_VISIBLE_DEVICES": "1"}) == min(seen, 1)
