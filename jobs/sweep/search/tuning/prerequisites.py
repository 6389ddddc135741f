"""What ``submit --only`` must add to a selection, so that the selected rows are those of a fresh folder."""

from structlearn.hpc.runtime.console import print_notice
from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.search.tuning.planning import Submitted
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


def add_prerequisites(file: Submitted, cells: set[str], runs: set[str]) -> tuple[set[str], set[str]]:
    """Add what the selected cells build on, unless the folder has it as the file describes it, and say so.

    Args:
        file: the whole sweep file.
        cells: the keys of the selected cells.
        runs: the ids of the selected runs of untuned variants.

    Returns:
        Both sets, with the additions.
    """
    folder = SweepFolder(file.source.folder)
    stored = {cell.key: cell for cell in (Study.read(folder) or Study(folder)).cells}
    missing_runs = _find_missing_runs(file, folder)
    needed_cells, needed_runs, added = set(cells), set(runs), set[str]()
    has_new_source: dict[str, bool] = {}

    def add_sources(cell: Cell) -> bool:
        """Add what a cell lacks, and return whether there is any."""
        if cell.key in has_new_source:
            return has_new_source[cell.key]
        models = missing_runs.get(cell.starts_from, set())
        needed_runs.update(models)
        if models - runs:
            added.add(cell.starts_from)
        has_new_source[cell.key] = bool(models)
        for source in filter(cell.builds_on, file.cells):
            needs_models = source.variant == cell.starts_from
            if add_sources(source) or not _is_stored(source, stored.get(source.key), with_all_seeds=needs_models):
                has_new_source[cell.key] = True
                needed_cells.add(source.key)
                if source.key not in cells:
                    added.add(source.variant)
        return has_new_source[cell.key]

    for cell in file.cells:
        if cell.key in cells:
            add_sources(cell)
    if added:
        names = ", ".join(sorted(added))
        print_notice(f"--only: the selected runs build on new or changed runs of {names}, so those are submitted too")
    return needed_cells, needed_runs


def _find_missing_runs(file: Submitted, folder: SweepFolder) -> dict[str, set[str]]:
    """Return the ids of the runs that the folder lacks, for each variant without cells."""
    present = {run.id for run in folder.runs().values() if not run.obsolete}
    with_cells = {cell.variant for cell in file.cells}
    missing: dict[str, set[str]] = {}
    for run in file.runs:
        if run.variant and run.variant.name not in with_cells and run.id not in present:
            missing.setdefault(run.variant.name, set()).add(run.id)
    return missing


def _is_stored(cell: Cell, stored: Cell | None, *, with_all_seeds: bool) -> bool:
    if stored is None or stored.definition not in {cell.definition, ""}:
        return False
    return not with_all_seeds or stored.seeds >= cell.seeds
