"""Print the lowest version that is allowed of each dependency, as constraints for pip: ``make lowest``.

The tools of the extras ``dev`` and ``docs`` are left to pip: users do not get them.
"""

import re
import tomllib
from pathlib import Path

project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text(encoding="utf-8"))["project"]
TOOLS = {"dev", "docs"}
extras = [each for name, listed in project["optional-dependencies"].items() if name not in TOOLS for each in listed]
for requirement in (*project["dependencies"], *extras):
    if not requirement.startswith("structlearn["):
        bound = re.match(r"([\w-]+)(?:\[\w+\])?>=([\d.]+)", requirement)
        assert bound, f"{requirement}: give it a lower bound"
        print(f"{bound[1]}=={bound[2]}")
