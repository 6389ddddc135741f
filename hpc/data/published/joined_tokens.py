"""The token ids of several files, read as those of one."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from structlearn.hpc.config.data_files.token_files import open_tokens
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.runtime.errors import RunError


class JoinedTokens:
    """Files of token ids, one after the other. None stays open: there may be more than a process can hold."""

    def __init__(self, paths: Sequence[Path], dtype: str | None) -> None:
        self._files, sizes = [], [0]
        for path in paths:
            ids = open_tokens(path, dtype)
            self._files.append((path.absolute(), ids.dtype, path.stat().st_size - ids.nbytes))
            sizes.append(len(ids))
        self._starts = np.cumsum(sizes)

    def read_windows(self, length: int, starts: Indices) -> Indices:
        """Return the windows [starts, length] that begin at these positions. One may span several files."""
        windows = np.empty((len(starts), length), np.int64)
        for window, start in zip(windows, starts.tolist(), strict=True):
            filled = 0
            while filled < length:
                number = int(np.searchsorted(self._starts, start + filled, side="right")) - 1
                path, dtype, header_bytes = self._files[number]
                offset = header_bytes + int(start + filled - self._starts[number]) * dtype.itemsize
                ids = np.fromfile(path, dtype, length - filled, offset=offset)
                if not len(ids):
                    raise RunError(f"{path}: has become shorter during the run; restore it")
                window[filled : filled + len(ids)] = ids
                filled += len(ids)
        return windows
