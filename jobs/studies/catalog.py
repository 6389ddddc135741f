"""Find the studies in ``files/``, and count their runs without their data.

A study is a sweep file ``NAME.yaml`` that opens with the comments ``# Source:``, ``# Table:``, ``# Data:`` and
``# Cost:``, one line each. The cost has GPU-hours or CPU-hours, and says how they were found. If the source prints
figures, they are in ``NAME.csv``, and any custom code is in ``NAME.py``. Nothing else registers it. ``init`` prints the
first `paper --OPTIONS` that the comments quote in backticks.

All that its methods share stands above the variants, so that an added one has it too. The file ends with such a variant
as a comment, ``# Mine:``, which also has the others' tuning.

An estimated cost is the number of steps on all GPUs times the time of a step. For the sources' studies, a step is taken
to compute 40 TFLOP/s on an A100, and to last at least 2 to 20 ms, depending on the network's depth. Under a stopping
rule, the number of epochs is a guess.
"""

import difflib
import re
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from structlearn.hpc.config.user_input import match_spelling
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.combinations import final_combinations
from structlearn.jobs.sweep.file.expansion import SweepSource, load_sweep_source
from structlearn.jobs.sweep.file.sweep_section import Tuning

_FOLDER: Final = Path(__file__).parent / "files"
_HOURS: Final = re.compile(r"(\d[\d,.]*) (GPU|CPU)-hour")


@dataclass(frozen=True)
class StudyEntry:
    """What ``structlearn studies`` shows of a study.

    Attributes:
        name: what ``init --study`` takes.
        source: the publication, by author and year.
        table: its tables and figures that the study repeats.
        data: the data sets.
        runs: the number of runs, with the trials and the winners of its tuning.
        climbs: whether it tunes without a range, so that `runs` is only a limit.
        hours: its rough cost.
        device: whose hours these are, "GPU" or "CPU".
        cost: those hours as text, with the way in which they were found.
    """

    name: str
    source: str
    table: str
    data: str
    runs: int
    climbs: bool
    hours: float
    device: str
    cost: str


def study_files() -> dict[str, Path]:
    """Return each study's sweep file, by name."""
    return dict(sorted((path.stem, path) for path in _FOLDER.glob("*.yaml")))


def find_study(name: str) -> Path:
    """Return a study's sweep file. Raises ConfigError for an unknown name."""
    files = study_files()
    if found := match_spelling(name.removesuffix(".yaml"), files):
        return files[found]
    near = difflib.get_close_matches(name.lower(), files, n=1)
    hint = f" did you mean {near[0]}?" if near else ""
    raise ConfigError(f"--study: no study is named {name[:100]!r};{hint} `structlearn studies` lists them")


def describe_study(path: Path) -> StudyEntry:
    """Return the entry of a study's sweep file."""
    lines = path.read_text(encoding="utf-8").splitlines()
    header = dict(line.removeprefix("# ").split(": ", 1) for line in lines[:4])
    hours = _HOURS.search(header["Cost"])
    assert hours, f"{path.name}: its cost names neither GPU-hours nor CPU-hours"
    source = load_sweep_source(path)
    return StudyEntry(
        name=path.stem,
        source=header["Source"],
        table=header["Table"],
        data=header["Data"],
        runs=_count_runs(source),
        climbs=any(search.climbed for search in source.searches.values()),
        hours=float(hours[1].replace(",", "")),
        device=hours[2],
        cost=header["Cost"],
    )


def paper_options(path: Path) -> list[str]:
    """Return the options with which ``paper`` makes a study's main table or figure."""
    lines = path.read_text(encoding="utf-8").splitlines()
    comments = " ".join(line.removeprefix("#") for line in lines if line.startswith("#"))
    quoted = re.search(r"`paper +(--[^`]+)`", comments)
    return shlex.split(quoted[1]) if quoted else []


def _count_runs(source: SweepSource) -> int:
    """Return the number of runs. Searches that differ only in keys of the proxy share their trials."""
    trial_seeds = (source.file.sweep.tuning or Tuning()).seeds
    untuned, first_trials, later_trials, finals = 0, set(), {}, {}
    for run in source.combinations():
        if not (run.variant and run.variant.stage == "tuning"):
            untuned += 1
            continue
        search = source.searches[run.variant.name]
        cell = {key: value for key, value in run.chosen.items() if key != "seed" and key not in search.tune}
        finals[repr(cell)] = len(final_combinations(run, source.file.sweep))
        first_trials.add(repr(run.chosen | dict(run.proxy)))
        if search.climbed:
            later_trials[repr(cell | dict(run.proxy))] = (search.count_trials() - len(search.candidates)) * trial_seeds
    return untuned + len(first_trials) + sum(later_trials.values()) + sum(finals.values())
