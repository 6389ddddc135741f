"""Versions of the software that a run's results depend on."""

import platform
from importlib import metadata


def software_versions(mpi: str) -> dict[str, str]:
    """Return the versions of Python, of the libraries a run uses, and of the MPI library."""
    found = {"python": platform.python_version(), "machine": platform.machine(), "mpi": mpi}
    for name in ("structlearn", "torch", "numpy", "h5py", "mpi4py"):
        try:
            found[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            found[name] = "not installed"
    return found
