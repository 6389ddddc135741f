"""Open the search of a sweep's folder, or those of a submitted file."""

import contextlib
from importlib import import_module

from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.search.halving.planning import HalvingProposal
from structlearn.jobs.sweep.search.halving.search import HalvingSearch
from structlearn.jobs.sweep.search.halving.state import HalvingState
from structlearn.jobs.sweep.search.interface import Search
from structlearn.jobs.sweep.search.proposed import SearchProposal, Submitted
from structlearn.jobs.sweep.search.tpe.planning import TpeProposal
from structlearn.jobs.sweep.search.tpe.search import TpeSearch
from structlearn.jobs.sweep.search.tpe.state import SearchState
from structlearn.jobs.sweep.search.tuning.planning import TuningProposal
from structlearn.jobs.sweep.search.tuning.search import TuningSearch
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.state.backlog import Backlog
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


def open_search(folder: SweepFolder, backlog: Backlog) -> Search:
    """Return a folder's search. Raises ConfigError if its state is damaged."""
    if study := Study.read(folder):
        return TuningSearch(study, backlog)
    halving = HalvingState.read(folder)
    if tpe := SearchState.read(folder):
        return TpeSearch(tpe, halving)
    return HalvingSearch(halving) if halving else Search()


def propose_searches(file: Submitted) -> list[SearchProposal]:
    """Return each kind of search for a file. Halving comes last: it ranks the runs that the others want."""
    return [TpeProposal(file), TuningProposal(file), HalvingProposal(file)]


def has_search(folder: SweepFolder) -> bool:
    """Return whether a folder has a search, without reading it."""
    return any(map(path_exists, folder.search_files))


def has_rungs(folder: SweepFolder) -> bool:
    """Return whether a folder's search pauses runs, so that a job must ask it even before its first one."""
    return path_exists(folder.halving_file)


def import_libraries(folder: SweepFolder) -> None:
    """Import what a folder's search needs to advance. On a network file system, that is too slow under the lock."""
    if has_search(folder):
        import_module("h5py")
    if path_exists(folder.search_file):
        with contextlib.suppress(ImportError):  # the search reports it
            import_module("optuna")
