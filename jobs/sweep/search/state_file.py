"""Read the file in which a search keeps its state."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

from structlearn.hpc.runtime.errors import ConfigError

REBUILT_FROM_RECORDS: Final = "it is rebuilt from the runs' records"


def read_state_file[StateT](path: Path, parse: Callable[[bytes], StateT], consequence: str) -> StateT | None:
    """Return a search's state; None if the file does not exist.

    Args:
        path: the file.
        parse: makes the state from the file's content.
        consequence: what becomes of the search if the user moves a damaged file away, for the error.

    Raises:
        ConfigError: the file is damaged.
    """
    try:
        return parse(path.read_bytes())
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise ConfigError(
            f"{path}: cannot be read ({error}); submit the sweep again with this file moved away: {consequence}"
        ) from None
