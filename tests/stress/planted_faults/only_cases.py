"""A plugin that keeps the cases of the file ``PLANTED_CASES``. pytest would take minutes for so many arguments."""

import json
import os
from pathlib import Path


def pytest_collection_modifyitems(items):
    wanted = set(json.loads(Path(os.environ["PLANTED_CASES"]).read_text(encoding="utf-8")))
    items[:] = [item for item in items if item.nodeid in wanted]
