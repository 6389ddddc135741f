"""The archive of the files that a release wrote."""

import lzma
import shutil
import tarfile
from pathlib import Path

from structlearn.hpc.config.shared_beginning import list_beginnings

RELEASES = Path(__file__).with_name("releases")
NEXT = Path(__file__).with_name("next")
ARCHIVE = "stored.tar.xz"
STORED_FOLDER = "/data/example"
"""The folder in which the stored sweeps say that they ran."""
PORTABLE_ARITHMETIC = {"MKL_CBWR": "COMPATIBLE", "ATEN_CPU_CAPABILITY": "avx2"}
"""With these variables, torch takes the same kernels on Intel's and AMD's CPUs.

Rounding grows in a run with auto, whose test loss ends up to 8 % apart with other kernels.
The releases up to 0.8.0 were stored without these variables, and end within their bounds with them.
"""
FILES_WITH_PATHS = (
    "launch.json",
    "submissions.jsonl",
    "config.yaml",
    "output.log",
    "tuning.json",
    "code.json",
    "code/*.json",
    "files/*.json",
)


def pack(folder, release):
    """Archive what a folder has beyond the release's own files. A run keeps its newest checkpoint and its beginning."""
    for checkpoints in list(folder.rglob("checkpoints")):
        beginnings = {each.folder for each in list_beginnings(checkpoints.parent)}
        for older in sorted(checkpoints.glob("step-*"))[:-1]:
            if older not in beginnings:
                shutil.rmtree(older)
    for reserve in folder.glob("*/sweep/reserve"):  # its random bytes do not compress
        reserve.unlink()
    _replace_paths(folder, str(folder), STORED_FOLDER)
    with lzma.open(release / ARCHIVE, "wb") as file, tarfile.open(fileobj=file, mode="w") as archive:
        for path in sorted(folder.iterdir()):
            if not (release / path.name).exists() and path.name != "__pycache__":
                archive.add(path, path.name, filter=_without_owner)


def unpack(release, folder):
    """Fill a folder as the release left it."""
    shutil.copytree(release, folder, dirs_exist_ok=True)
    with tarfile.open(release / ARCHIVE) as archive:
        archive.extractall(folder, filter="data")


def relocate(folder):
    """Make the unpacked sweeps name the folder in which they are now, so that their runs can start."""
    _replace_paths(folder, STORED_FOLDER, str(folder))


def _replace_paths(folder, old, new):
    for name in FILES_WITH_PATHS:
        for path in folder.rglob(name):
            path.write_bytes(path.read_bytes().replace(old.encode(), new.encode()))


def _without_owner(member):
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member
