"""Rewrite a submitted sweep file so that it has the winners in place of `tune`, and trains only some variants."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from structlearn.hpc.config.user_input import normalize_input
from structlearn.jobs.sweep.file.expansion import SweepSource
from structlearn.jobs.sweep.file.run_kind import EXPLICIT_NULL
from structlearn.jobs.sweep.file.sweep_section import Sweep
from structlearn.jobs.sweep.file.variant_search import VariantSearch, split_variants
from structlearn.jobs.sweep.file.variants import VARIANT_KEY, normalize_variants
from structlearn.jobs.sweep.search.tuning.cell import Cell, cell_key, points_agree, stored_text


def fix_winners(source: SweepSource, names: Collection[str], cells: Sequence[Cell]) -> dict[str, Any]:
    """Return the keys of a file that trains these variants and cells, and the models from which they start."""
    sweep = source.file.sweep
    wanted = {*names, *(name for cell in cells for name in (cell.variant, cell.starts_from))}
    if not cells and wanted.issuperset(sweep.variants):
        return source.values | source.sections
    section = normalize_input(source.sections["sweep"], Sweep)
    draws = VariantSearch(runs=sweep.runs or 0)
    fixed, own_searches = split_variants(section["variants"], draws, source.values, source.kind)
    variants, varied = {}, {VARIANT_KEY, "seed", *sweep.grid, *sweep.zip, *sweep.random}
    for name, given in normalize_variants(fixed, source.values, source.kind).items():
        own, winners = own_searches.get(name, VariantSearch()), _winners(source, name, cells)
        grid = own.grid | {key: values for key, values in winners.items() if not _is_single(values)}
        parts = {"extends": own.extends, "grid": grid, "zip": own.zip, "random": own.random}
        variants[name] = {key: None if value is EXPLICIT_NULL else value for key, value in given.items()}
        variants[name] |= {key: values[0] for key, values in winners.items() if _is_single(values)}
        variants[name] |= {key: part for key, part in parts.items() if part} | (
            {"runs": own.runs} if own.random else {}
        )
        varied |= {*grid, *own.zip, *own.random}
    rules = [rule for rule in sweep.exclude if varied.issuperset(rule)]
    rules += [{VARIANT_KEY: name} for name in variants if name not in wanted]
    rules += _exclude_losers(source, cells)
    exclude = [{"variant" if key == VARIANT_KEY else key: value for key, value in rule.items()} for rule in rules]
    has_draws = sweep.random or any(search.random for search in own_searches.values())
    section |= {"variants": variants, "exclude": exclude, "tuning": None, "seed": sweep.seed if has_draws else None}
    return source.values | source.sections | {"sweep": {key: value for key, value in section.items() if value}}


def can_fix_together(cells: Sequence[Cell]) -> bool:
    """Return whether each cell would still find its first model. Winners in a grid take part in that choice."""

    def point(cell: Cell) -> dict[str, Any]:
        chosen = cell.chosen_values
        return cell.point | {key: chosen[key] for key in chosen if not _is_single(_values(cells, cell.variant, key))}

    links = [(cell, other) for cell in cells for other in cells if other.variant == cell.starts_from]
    return all(points_agree(point(cell), point(other)) for cell, other in links if cell.builds_on(other))


def _winners(source: SweepSource, variant: str, cells: Sequence[Cell]) -> dict[str, list[Any]]:
    """Return the distinct values that a variant's cells have for each key that it tunes or inherits."""
    search = source.searches.get(variant, VariantSearch())
    found = {key: _values(cells, variant, key) for key in (*search.inherited, *search.tune)}
    return {key: values for key, values in found.items() if values}


def _values(cells: Sequence[Cell], variant: str, key: str) -> list[Any]:
    values = [cell.chosen_values.get(key) for cell in cells if cell.variant == variant]
    return list({stored_text(value): value for value in values}.values())


def _is_single(values: Sequence[Any]) -> bool:
    """Return whether a fixed value can stand for these. A section or a null means something else there."""
    return len(values) == 1 and values[0] is not None and not isinstance(values[0], Mapping)


def _exclude_losers(source: SweepSource, cells: Sequence[Cell]) -> Iterator[dict[str, Any]]:
    """Yield rules that leave each cell its own winner, and no run at any other point of its variant."""
    by_key = {cell.key: cell for cell in cells}
    points: dict[str, dict[str, dict[str, Any]]] = {cell.variant: {} for cell in cells}
    for combination in source.combinations():
        if (name := combination.chosen[VARIANT_KEY]) in points:
            skipped = {*source.searches[name].tune, "seed", VARIANT_KEY}
            point = {key: value for key, value in combination.chosen.items() if key not in skipped}
            points[name][cell_key(name, point)] = point
    for name, own in points.items():
        unset, winners = {key: None for point in own.values() for key in point}, _winners(source, name, cells)
        for key, point in own.items():
            rule = {VARIANT_KEY: name} | unset | point
            if key not in by_key:
                yield rule
                continue
            for tuned, values in winners.items():
                yield from (rule | {tuned: value} for value in values if value != by_key[key].chosen_values.get(tuned))
