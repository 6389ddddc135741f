"""Keep OpenMP from binding a process to one of its cores.

With any of these variables, importing torch binds the main thread to the first core. Every thread and process that it
starts later inherits that core: the readers, the progress thread and local ranks. OpenMP reads the variables when it is
loaded, so each of our programs unsets them first. The cores that a scheduler or a launcher has given stay as they are.
"""

import ctypes
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

BINDING_VARIABLES: Final = ("OMP_PLACES", "OMP_PROC_BIND", "GOMP_CPU_AFFINITY", "KMP_AFFINITY")
_OPENMP_LIBRARY: Final = re.compile(rb" (/(?:.*/)?lib[gi]?omp5?[-.][^/ \n]*)$", re.MULTILINE)


def unset_binding_variables() -> None:
    """Remove the variables from the environment of this process and its children. Call it before importing torch."""
    for name in BINDING_VARIABLES:
        os.environ.pop(name, None)


@contextmanager
def without_binding_variables() -> Iterator[None]:
    """Unset the variables within the block, to import torch into the caller's program."""
    given = {name: os.environ[name] for name in BINDING_VARIABLES if name in os.environ}
    unset_binding_variables()
    try:
        yield
    finally:
        os.environ.update(given)


def restore_cores() -> None:
    """Give this thread its cores back, if an OpenMP runtime that the caller's program has loaded has bound it.

    Libraries such as torch and scikit-learn each bring a runtime. The first has noted all cores as its places.
    """
    if sys.platform != "linux" or os.environ.keys().isdisjoint(BINDING_VARIABLES):
        return
    cores = os.sched_getaffinity(0)  # before the queries, at which LLVM's and Intel's runtimes may bind
    bound_to = set(cores)
    with suppress(OSError):
        for path in set(_OPENMP_LIBRARY.findall(Path("/proc/self/maps").read_bytes())):
            places = _read_places(ctypes.CDLL(os.fsdecode(path)))
            if bound_to in places:  # otherwise the program has chosen its cores
                cores = cores.union(*places)
        os.sched_setaffinity(0, cores)


def _read_places(runtime: ctypes.CDLL) -> list[set[int]]:
    """Return the cores of each of a runtime's places; none for one before OpenMP 4.5."""
    if not hasattr(runtime, "omp_get_num_places"):
        return []
    places = []
    for place in range(runtime.omp_get_num_places()):
        cores = (ctypes.c_int * runtime.omp_get_place_num_procs(place))()
        runtime.omp_get_place_proc_ids(place, cores)
        places.append(set(cores))
    return places
