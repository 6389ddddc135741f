"""What Linux says about the memory of a tensor."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

SMAPS = Path("/proc/self/smaps")


def mapping_of(tensor):
    """Return the file that a tensor is mapped from, and the resident bytes of that mapping."""
    if not SMAPS.exists():
        pytest.skip("needs Linux")
    pattern = r"^(\w+)-(\w+) (?:\S+ +){4}([^\n]*)\n.*?^Rss: +(\d+)"
    for start, stop, path, kilobytes in re.findall(pattern, SMAPS.read_text(), re.MULTILINE | re.DOTALL):
        if int(start, 16) <= tensor.data_ptr() < int(stop, 16):
            return SimpleNamespace(path=path, resident=1024 * int(kilobytes))
    raise LookupError("the tensor has no memory")
