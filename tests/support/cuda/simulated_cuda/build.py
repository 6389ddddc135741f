"""Compile the simulation for the installed torch, once for each version of either.

The CUDA build of torch links to libtorch_cuda.so and libc10_cuda.so, which register the real devices and their kernels.
The simulation has the soname of the first, and links to an empty library with that of the second. It is loaded before
torch, so the dynamic loader never opens the originals. Either build of torch then has only the CPU's kernels.
"""

import fcntl
import hashlib
import os
import shlex
import subprocess
from importlib import metadata
from pathlib import Path

SOURCES = Path(__file__).with_name("csrc")
CACHE = Path(__file__).parents[4] / "build" / "simulated_cuda"
TORCH_VERSION = "2.16"
"""The internals that the simulation uses change with each release."""
GPU_LIBRARIES = ("libtorch_cuda.so", "libc10_cuda.so", "libtorch_nvshmem.so")
STUBS_WITH_CODE = {
    "_ZN4c10d15get_gil_checkerEv",
    "_ZN4c10d17nvshmem_extension9shmem_opsEv",
    "_ZN4c10d11NCCLOptionsC1Eb",
}
"""csrc/stubs.h defines these symbols itself."""


class UnavailableError(Exception):
    """The simulation cannot be built here."""


def build_library(cache=CACHE):
    """Return the path of the shared library."""
    installed = metadata.distribution("torch")
    torch = Path(installed.locate_file("torch"))
    is_rocm = (torch / "lib" / "libtorch_hip.so").exists()
    if is_rocm or not installed.version.startswith(f"{TORCH_VERSION}."):
        raise UnavailableError(
            f"it needs torch {TORCH_VERSION}, built for CUDA or for CPUs, and this is {installed.version}; "
            f"install torch=={TORCH_VERSION}.0 from PyPI"
        )
    digest = hashlib.sha256(f"{torch} {installed.version}".encode())
    for source in (Path(__file__), *sorted(SOURCES.iterdir())):
        digest.update(source.read_bytes())
    folder = cache / digest.hexdigest()[:16]
    library = folder / "libtorch_cuda.so"
    folder.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # its holder's compiler has a timeout
        if not library.exists():
            _build(torch, library.with_suffix(".partial")).rename(library)
    return library


def _build(torch, output):
    folder = output.parent
    empty = folder / "libc10_cuda.so"
    _compile(empty, "libc10_cuda.so", ["-x", "c++", os.devnull])
    (folder / "stub_symbols.inc").write_text(_list_stubs(torch / "lib"))
    options = ["-isystem", torch / "include", f"-I{folder}", SOURCES / "library.cpp"]
    options += [f"-L{torch / 'lib'}", "-lc10", "-ltorch_cpu", "-Wl,--no-as-needed", empty]
    options += [f"-Wl,-rpath,$ORIGIN:{torch / 'lib'}"]  # in this order, so that the empty library hides the original
    _compile(output, "libtorch_cuda.so", options)
    return output


def _list_stubs(libraries):
    """Return a line of C++ for each symbol that torch's bindings import from its GPU libraries, if it has any."""
    defined = {}
    for name in GPU_LIBRARIES:
        if (libraries / name).exists():
            defined |= _symbols(libraries / name, "--defined-only")
    imported = _symbols(libraries / "libtorch_python.so", "--undefined-only")
    # Each of torch's libraries has a copy of some functions of the C++ library.
    available = _symbols(libraries / "libtorch_cpu.so", "--defined-only").keys() | STUBS_WITH_CODE
    missing = sorted((imported.keys() & defined.keys()) - available)
    lines = []
    for number, symbol in enumerate(missing):
        lines.append(f'{_stub_macro(symbol, defined[symbol])}(stub_{number}, "{symbol}")\n')
    return "".join(lines)


def _stub_macro(symbol, kind):
    """Return the macro of csrc/stubs.h that defines a symbol, given nm's letter for its kind."""
    if symbol.startswith("_ZTI"):
        return "TYPE_INFO"
    if symbol.startswith("_ZTV"):
        return "VIRTUAL_TABLE"
    return "FUNCTION" if kind in {"T", "W"} else "OBJECT_POINTER"  # the only variable points to CUDA's allocator


def _symbols(library, selection):
    """Return nm's letter for each of a library's dynamic symbols."""
    listing = _run(["nm", "--dynamic", "--portability", selection, library])
    return dict(line.split()[:2] for line in listing.splitlines())


def _compile(output, soname, options):
    compiler = shlex.split(os.environ.get("CXX", "g++"))
    _run(
        [
            *compiler,
            "-std=c++20",
            "-O1",
            "-DNDEBUG",
            "-shared",
            "-fPIC",
            f"-Wl,-soname,{soname}",
            *options,
            "-o",
            output,
        ]
    )


def _run(command):
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=600, check=True).stdout
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UnavailableError(f"it needs a C++20 compiler and nm: install g++, or set CXX ({error})") from error
    except subprocess.CalledProcessError as error:
        raise UnavailableError(f"{command[0]} cannot build it:\n{error.stderr[:3000]}") from error
