"""Compile the simulation for the installed torch, once for each version of either."""

import fcntl
import hashlib
import os
import shlex
import subprocess
from importlib import metadata
from pathlib import Path

SOURCES = Path(__file__).with_name("csrc")
CACHE = Path(__file__).parents[4] / "build" / "simulated_cuda"
TORCH_VERSION = "2.13"
"""The internals that the simulation uses change with each release."""


class UnavailableError(Exception):
    """The simulation cannot be built here."""


def build_library(cache=CACHE):
    """Return the path of the shared library."""
    installed = metadata.distribution("torch")
    torch = Path(installed.locate_file("torch"))
    has_gpu_code = any((torch / "lib" / f"libtorch_{kind}.so").exists() for kind in ("cuda", "hip"))
    if has_gpu_code or not installed.version.startswith(f"{TORCH_VERSION}."):
        found = f"{installed.version}, built for {'GPUs' if has_gpu_code else 'CPUs'}"
        raise UnavailableError(
            f"it needs the CPU build of torch {TORCH_VERSION}, and this is {found}; "
            f"install torch=={TORCH_VERSION}.0+cpu from PyTorch's index for CPUs"
        )
    digest = hashlib.sha256(f"{torch} {installed.version}".encode())
    for source in sorted(SOURCES.iterdir()):
        digest.update(source.read_bytes())
    library = cache / f"{digest.hexdigest()[:16]}.so"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # its holder's compiler has a timeout
        if not library.exists():
            _compile(torch, library.with_suffix(".partial")).rename(library)
    return library


def _compile(torch, output):
    compiler = os.environ.get("CXX", "g++")
    command = [*shlex.split(compiler), "-std=c++20", "-O1", "-DNDEBUG", "-shared", "-fPIC"]
    command += ["-isystem", torch / "include", SOURCES / "library.cpp", "-o", output]
    command += [f"-L{torch / 'lib'}", f"-Wl,-rpath,{torch / 'lib'}", "-lc10", "-ltorch_cpu"]
    try:
        subprocess.run(command, capture_output=True, text=True, timeout=600, check=True)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UnavailableError(f"it needs a C++20 compiler: install g++, or set CXX ({error})") from error
    except subprocess.CalledProcessError as error:
        raise UnavailableError(f"{compiler} cannot compile it:\n{error.stderr[:3000]}") from error
    return output
