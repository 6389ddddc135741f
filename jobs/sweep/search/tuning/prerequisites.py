"""What ``submit --only`` must add to a selection, so that the selected rows are those of a fresh folder."""

from collections.abc import Container, Sequence

from structlearn.hpc.runtime.console import print_notice
from structlearn.jobs.sweep.file.run_kind import Run, variant_name
from structlearn.jobs.sweep.search.proposed import Submitted
from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.search.tuning.state import Study


def add_prerequisites(file: Submitted, all_cells: Sequence[Cell], cells: set[str]) -> tuple[set[str], set[str]]:
    """Add what the selected cells build on, unless the folder has it as the file describes it, and say so.

    Args:
        file: the sweep file, with the selected runs of untuned variants.
        all_cells: its cells.
        cells: the keys of the selected ones.

    Returns:
        These keys with the additions, and the untuned variants whose runs are needed.
    """
    folder = file.folder
    stored = {cell.key: cell for cell in (Study.read(folder) or Study(folder)).cells}
    with_cells = {cell.variant for cell in all_cells}
    listed = [run for run in folder.runs().values() if not run.obsolete]
    present = {(run.training.key, run.training.rule) if run.training else run.id for run in listed}
    coming = {variant_name(run) for run in file.runs if _is_missing(run, present)}
    lacking = {variant_name(run) for run in file.other_runs if _is_missing(run, present)} - with_cells
    needed_cells, added = set(cells), set[str]()
    has_new_source: dict[str, bool] = {}

    def add_sources(cell: Cell) -> bool:
        """Add what a cell lacks, and return whether there is any."""
        if cell.key in has_new_source:
            return has_new_source[cell.key]
        if cell.starts_from in lacking:
            added.add(cell.starts_from)
        has_new_source[cell.key] = cell.starts_from in lacking | coming
        for source in filter(cell.builds_on, all_cells):
            needs_models = source.variant == cell.starts_from
            if add_sources(source) or not _is_stored(source, stored.get(source.key), with_all_seeds=needs_models):
                has_new_source[cell.key] = True
                needed_cells.add(source.key)
                if source.key not in cells:
                    added.add(source.variant)
        return has_new_source[cell.key]

    for cell in all_cells:
        if cell.key in cells:
            add_sources(cell)
    if added:
        names = ", ".join(sorted(added))
        print_notice(f"--only: the selected runs build on new or changed runs of {names}, so those are submitted too")
    return needed_cells, added & lacking


def _is_missing(run: Run, present: Container[object]) -> bool:
    return run.id not in present and (run.training.key, run.training.rule) not in present


def _is_stored(cell: Cell, stored: Cell | None, *, with_all_seeds: bool) -> bool:
    if stored is None or stored.definition not in {cell.definition, ""}:
        return False
    return not with_all_seeds or stored.seeds >= cell.seeds
