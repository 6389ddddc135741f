"""What a cell takes from other variants: the values of a winner, and trained models."""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import hash_identity, run_identity
from structlearn.hpc.config.input_paths import VARIANT_MODEL_PREFIX, input_paths, replace_input_path
from structlearn.hpc.config.loading import config_to_yaml
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import CONFIG_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.file.combinations import Combination
from structlearn.jobs.sweep.file.expansion import SweepSource
from structlearn.jobs.sweep.file.run_kind import EXPLICIT_NULL, Run
from structlearn.jobs.sweep.file.sweep_section import FIRST_TRIAL_SEED
from structlearn.jobs.sweep.file.training_runs import SweepRun
from structlearn.jobs.sweep.file.variant_links import WEIGHTS_KEY
from structlearn.jobs.sweep.file.variants import VARIANT_KEY
from structlearn.jobs.sweep.search.results import ReadRun
from structlearn.jobs.sweep.search.tuning.cell import Cell, points_agree, stored_text
from structlearn.jobs.sweep.search.tuning.state import Study


class Model(NamedTuple):
    """A finished run that others start from.

    Attributes:
        run: its id.
        name: what stands for its folder in the identity of those runs. It is the same for all seeds of a setting, and
            wherever the sweep is. It changes with the code, so that a model that is trained again gets new successors.
        code_checksum: that of this code.
    """

    run: str
    name: str
    code_checksum: str


@dataclass
class Links:
    """What a cell has from other variants.

    Attributes:
        inherited: the values of the winner that it extends.
        models: for each seed that has one, as text, the run that it starts from.
    """

    inherited: dict[str, Any] = field(default_factory=dict)
    models: dict[str, Model] = field(default_factory=dict)

    def model_for(self, seed: int | None) -> Model | None:
        """Return the model of a seed. The seeds of trials take those of the final seeds in turn."""
        if not self.models or str(seed) in self.models or seed is None or seed < FIRST_TRIAL_SEED:
            return self.models.get(str(seed))
        return list(self.models.values())[(seed - FIRST_TRIAL_SEED) % len(self.models)]

    def values_for(self, seed: int | None, source: SweepSource) -> dict[str, Any]:
        """Return what a run with this seed sets."""
        model = self.model_for(seed)
        if model is None:
            return dict(self.inherited)
        path = str(source.folder / model.run)
        # The trials of one seed must not be taken for those of another, whose model has the same name.
        is_own = str(seed) in self.models
        name = model.name if is_own else f"{model.name}-{list(self.models)[list(self.models.values()).index(model)]}"
        return self.inherited | {WEIGHTS_KEY: path, "original_paths": [[path, name]]}


class LinkFinder:
    """Finds the cells and runs that the cells of one sweep file build on.

    Args:
        source: the sweep file.
        combinations: its combinations.
    """

    def __init__(self, source: SweepSource, combinations: Sequence[Combination]) -> None:
        self._source = source
        self._plain: dict[str, dict[str, list[Combination]]] = {}
        """For each variant without cells that others start from, the combinations of each point."""
        for name in {search.starts_from for search in source.searches.values() if search.starts_from}:
            if name not in source.searches or not source.searches[name].has_cells:
                self._plain[name] = {}
        for combination in combinations:
            if combination.variant and combination.variant.name in self._plain:
                points = self._plain[combination.variant.name]
                points.setdefault(stored_text(_point_of(combination)), []).append(combination)

    def check(self, cell: Cell, cells: Sequence[Cell]) -> None:
        """Raise ConfigError unless each variant that a cell builds on has exactly one setting for it."""
        if cell.extends:
            self._find_cell(cell, cell.extends, cells)
        if cell.starts_from:
            self.find_origin(cell, cells)

    def find_origin(self, cell: Cell, cells: Sequence[Cell]) -> Cell | Combination:
        """Return the cell whose models a cell starts from; of a variant without cells, the first seed's combination."""
        if cell.starts_from in self._plain:
            return self._find_combinations(cell)[0]
        return self._find_cell(cell, cell.starts_from, cells)

    def resolve(
        self, cell: Cell, study: Study, build: Callable[[Combination], Run], read: ReadRun, *, has_runs: bool
    ) -> Links | None:
        """Return what a cell takes from others; None while one has no winner. Raises ConfigError.

        It sets the cell's `waits_for`. The models of these runs cannot be used yet. A cell that `has_runs` already
        keeps following the earlier winner of one that is undecided again. Any other waits, even if that winner would
        reach it through further cells.
        """
        links, cell.waits_for = Links(), []
        if cell.extends:
            parent = self._find_cell(cell, cell.extends, study.cells)
            if not _can_borrow(parent, study, has_runs=has_runs):
                return None
            for key in self._source.searches[cell.variant].inherited:
                if parent.chosen_values.get(key) is not None:
                    links.inherited[key] = self._as_typed(key, parent.chosen_values[key])
        if not cell.starts_from:
            return links
        if cell.starts_from in self._plain:
            runs = {str(each.chosen.get("seed")): build(each) for each in self._find_combinations(cell)}
            setting, by_seed = setting_of(next(iter(runs.values()))), {seed: run.id for seed, run in runs.items()}
        else:
            origin = self._find_cell(cell, cell.starts_from, study.cells)
            if not _can_borrow(origin, study, has_runs=has_runs):
                return None
            setting, by_seed = origin.setting, origin.final_by_seed
        for seed, run in by_seed.items():
            progress = read(run)
            code = progress.status.get("code_checksum", "")
            if progress.state != "done":
                cell.waits_for.append(run)
                code = cell.models.get(run, "")
            name = hash_identity({"setting": setting, "code": code})
            links.models[seed] = Model(run, f"{VARIANT_MODEL_PREFIX}{name}", code)
        return links if by_seed else None

    def _find_cell(self, cell: Cell, variant: str, cells: Sequence[Cell]) -> Cell:
        offered = [(other.point, other) for other in cells if other.variant == variant]
        # No other point can fit better than the very same.
        same = [offer for offer in offered if offer[0] == cell.point and points_agree(offer[0], cell.point)]
        has_equal_keys = all(point.keys() == cell.point.keys() for point, _ in offered)
        return self._find_match(cell, variant, same if same and has_equal_keys else offered)

    def _find_combinations(self, cell: Cell) -> list[Combination]:
        points = self._plain[cell.starts_from].values()
        return self._find_match(cell, cell.starts_from, [(_point_of(seeds[0]), seeds) for seeds in points])

    def _find_match[MatchT](
        self, cell: Cell, variant: str, offered: Sequence[tuple[Mapping[str, Any], MatchT]]
    ) -> MatchT:
        """Return the one offer whose point is the cell's. The cell's fixed values decide between several."""
        agreeing = [(point, offer) for point, offer in offered if points_agree(point, cell.point)]
        if len(agreeing) > 1:
            fixed = self._source.file.sweep.variants[cell.variant] or {}
            given = {key: value for key, value in fixed.items() if value is not EXPLICIT_NULL}
            # A point that leaves a key out stands for the file's own value, and so for no other.
            agreeing = [
                (point, offer)
                for point, offer in agreeing
                if points_agree(point, given) and all(key in point for key in cell.point if _is_varied(key, offered))
            ] or agreeing
        if len(agreeing) > 1:
            agreeing = [(point, offer) for point, offer in agreeing if point.keys() <= cell.point.keys()] or agreeing
        if len(agreeing) == 1:
            return agreeing[0][1]
        where = f"sweep.variants.{cell.variant}"
        if not agreeing:
            raise ConfigError(f"{where}: {variant} has no setting for {cell.label}; give both the same, or exclude it")
        keys = ", ".join(dict.fromkeys(key for point, _ in agreeing for key in point if key not in cell.point))
        raise ConfigError(
            f"{where}: {variant} has {len(agreeing):,} settings for {cell.label}, which differ in {keys}; give "
            f"{cell.variant} one of these values, or the same grid"
        )

    def _as_typed(self, key: str, value: Any) -> Any:
        """Return a stored value as the file has it: JSON knows neither unquoted words nor numbers as keys."""
        if isinstance(value, int | float):
            return value
        listed = (candidate.get(key) for search in self._source.searches.values() for candidate in search.candidates)
        return next((typed for typed in listed if stored_text(typed) == stored_text(value)), value)


def redirect_model(run_dir: Path, origin: Path) -> None:
    """Let a run find the model that it starts from in another folder. Its identity stays."""
    with contextlib.suppress(ConfigError):  # the run's start reports a damaged folder
        config = load_frozen_config(run_dir) if path_exists(run_dir / CONFIG_FILE) else None
        if config is None:
            return
        old = {path for path, name in config.original_paths if name.startswith(VARIANT_MODEL_PREFIX)}
        for key, path in input_paths(config).items():
            if path in old:
                config = replace_input_path(config, key, str(origin))
        pairs = tuple((str(origin) if path in old else path, name) for path, name in config.original_paths)
        write_atomically(run_dir / CONFIG_FILE, config_to_yaml(replace(config, original_paths=pairs)))


def setting_of(run: Run) -> str:
    """Return a hash of a run's values without its seed. It stays if the file's metrics change."""
    identity = run_identity(run.recording_config) if isinstance(run, SweepRun) else run.identity()
    return hash_identity(identity | {"seed": None, "ranks": run.resources.ranks})


def _can_borrow(lender: Cell, study: Study, *, has_runs: bool) -> bool:
    return lender.can_lend(earlier_winner=has_runs) and (has_runs or not study.builds_on_undecided(lender))


def _point_of(combination: Combination) -> dict[str, Any]:
    return {key: value for key, value in combination.chosen.items() if key not in {"seed", VARIANT_KEY}}


def _is_varied(key: str, offered: Sequence[tuple[Mapping[str, Any], object]]) -> bool:
    return any(key in point for point, _ in offered)
