"""Whether a run's custom code calls MPI itself. MPI starts before that code is imported, so it is only read."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from structlearn.hpc.code_copy.names import names_in_values
from structlearn.hpc.code_copy.scan import CodeScanner
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.source_checksums import find_source_file

_IMPORTS_MPI: Final = re.compile(rb"(from\s+|import[^#\n]*)mpi4py")
"""Also matches a call of ``import_module``."""


def custom_code_uses_mpi(config: Config) -> bool:
    """Return whether a module that a run names imports mpi4py, directly or through the user's other files.

    The imports of installed packages are not followed.
    """
    scanner = CodeScanner(Path.cwd())
    files_by_name = scanner.scan(names_in_values(config))
    sources = list(scanner.contents.values())
    for name, files in files_by_name.items():
        if files or not name.endswith(":"):
            continue
        installed = find_source_file(name.removesuffix(":"), installed=True)
        if installed is not None:
            with suppress(OSError):  # the import will report it
                sources.append(installed.read_bytes())
    return any(_IMPORTS_MPI.search(source) for source in sources)
