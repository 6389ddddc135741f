"""Warn of a variant whose section `model` is not that of the variant whose models it starts from."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict

from structlearn.hpc.config.model_differences import HARMLESS_KEYS, WIDTH_KEYS, find_model_differences
from structlearn.jobs.sweep.file.expansion import ExpandedSweep, SweepSource
from structlearn.jobs.sweep.file.run_kind import Run
from structlearn.jobs.sweep.file.training_runs import SweepRun
from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.search.tuning.file_cells import sample_run
from structlearn.jobs.sweep.search.tuning.links import LinkFinder


def other_model_warnings(
    source: SweepSource, expanded: ExpandedSweep, cells: Sequence[Cell], finals: Mapping[str, Run]
) -> Iterator[str]:
    """Yield one warning for each such variant. `finals` has a run like the final ones for each cell, by its key."""
    followers = [cell for cell in cells if cell.starts_from]
    if not followers:
        return
    combinations = source.combinations()
    finder = LinkFinder(source, combinations)
    runs = {id(combination): run for combination, run in zip(combinations, expanded.combination_runs, strict=True)}
    found: dict[tuple[str, str], list[str]] = {}
    for cell in followers:
        origin = finder.find_origin(cell, cells)
        trained = finals[origin.key] if isinstance(origin, Cell) else runs[id(origin)]
        texts = found.setdefault((cell.variant, cell.starts_from), [])
        for run in (finals[cell.key], sample_run(cell, expanded)):  # a proxy may give the trials another model
            texts += _compare(source, cell, trained, run)
    for (variant, origin_name), texts in found.items():
        if texts:
            yield (
                f"sweep.variants.{variant}: it starts from the weights of {origin_name}, which has "
                f"{', '.join(dict.fromkeys(texts))}. model.weights takes no settings, so unless another model is "
                f"meant, give both the same, as extends: {origin_name} does"
            )


def _compare(source: SweepSource, cell: Cell, trained: Run, run: Run) -> list[str]:
    """Return the differences. Runs have only stand-ins for the values that results decide."""
    assert isinstance(trained, SweepRun)
    assert isinstance(run, SweepRun)
    own, origin = source.searches[cell.variant], source.searches.get(cell.starts_from)
    open_keys = [*own.tune, *own.inherited, *((*origin.tune, *origin.inherited) if origin else ())]
    open_keys = [key for key in open_keys if key.partition(".")[0] == "model"]
    open_keys = [key for key in open_keys if key.removeprefix("model.") not in HARMLESS_KEYS]
    # Both have the same winner's value if one extends the other, or if both extend a third.
    shares_winner = origin is not None and own.extends in {cell.starts_from, origin.extends}
    settled = [key for key in own.inherited if shares_winner and key not in own.tune]
    if origin and own.extends != cell.starts_from:
        settled = [key for key in settled if key not in origin.tune]
    texts = [f"{key}: perhaps another value, since it is tuned" for key in open_keys if key not in settled]
    if "model" in open_keys:
        return texts
    ignored = [key.split(".")[1] for key in open_keys]
    ignored += WIDTH_KEYS if trained.config.pruning.removes_units else ()
    return find_model_differences(asdict(trained.config.model), run.config.model, ignored) + texts
