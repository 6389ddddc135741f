"""Tables and figures of experiments are those that their committed results give."""

import runpy
import sys
from importlib.metadata import version
from pathlib import Path

import matplotlib as mpl
import pytest

ROOT = Path(__file__).parents[3]
PINNED = (ROOT / "constraints.txt").read_text().split()


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "alrao_screening",
        "auto_strength",
        "budget_pruning",
        "transformer_pruning",
        "many_ranks",
        "slow_link",
        "edge_of_chaos",
        "eigenvalues",
        "gossip_clock",
        "halving",
        "landscapes",
        "lottery_tickets",
        "noise_scale",
        "own_script",
        "public_scripts",
        "small_methods",
        "smoothness",
        "sparse_start",
        "speedups",
        "tangent_kernel",
        "search_or_shrink",
    ],
)
@pytest.mark.usefixtures("one_layout")
def test_they_are_made_again_byte_for_byte(name, tmp_path, monkeypatch):
    """Pictures are compared only with the pinned libraries."""
    (folder,) = (ROOT / "experiments").glob(f"**/{name}/")
    monkeypatch.setattr(sys, "argv", ["figure.py", "--out", str(tmp_path)])
    with mpl.rc_context():
        runpy.run_path(str(folder / "figure.py"), run_name="__main__")  # noqa: TID251
    made = sorted(tmp_path.iterdir())
    assert {path.suffix for path in made} == {".md", ".png"}
    pinned = all(f"{library}=={version(library)}" in PINNED for library in ("matplotlib", "numpy", "pillow"))
    compared = [path for path in made if pinned or path.suffix != ".png"]
    assert [path.name for path in compared if path.read_bytes() != (folder / "results" / path.name).read_bytes()] == []
