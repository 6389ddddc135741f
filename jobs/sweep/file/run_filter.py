"""``--only``: the runs of a sweep that meet some conditions."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from structlearn.arguments.conditions import (
    COMPARISONS,
    Condition,
    matches_item,
    normalize_text,
    parse_condition,
    split_items,
    to_number,
)
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.run_kind import Run, variant_name


class ValueFilter:
    """Conditions on the values of runs, which must all hold.

    Args:
        conditions: as the user has typed them.
        rows: the values of each run, by dotted key.
        seeds: the seeds of `sweep.seeds`, which a variant with `tune` has only after its trials.
        source: what messages call the place of these runs.

    Raises:
        ConfigError: a condition has no valid form, or names a key or a value that no run has.
    """

    def __init__(
        self,
        conditions: Sequence[str],
        rows: Collection[Mapping[str, Any]],
        seeds: Sequence[int | None] = (),
        source: str = "file",
    ) -> None:
        self._rows, self._source = rows, source
        self._conditions: list[tuple[Condition, list[str]]] = []
        keys = {key for values in rows for key in values}
        for typed in conditions:
            try:
                condition = parse_condition(typed)
            except ValueError as error:
                raise ConfigError(f"--only: {error}") from None
            condition = condition._replace(key=self._resolve_key(condition.key, keys))
            column = [values.get(condition.key) for values in rows]
            column += seeds if condition.key == "seed" else ()
            self._conditions.append((condition, _find_matching_texts(condition, column)))

    @property
    def keys(self) -> list[str]:
        """The dotted keys that the conditions name."""
        return [condition.key for condition, _ in self._conditions]

    def holds_for(self, values: Mapping[str, Any], ignored: Collection[str] = ()) -> bool:
        """Return whether one of the rows meets the conditions, except those on the `ignored` keys."""
        return self._holds({key: values.get(key) for key in self.keys if key not in ignored})

    def accepts_seed(self, seed: int | None) -> bool:
        """Return whether a seed meets the conditions on seeds."""
        return self._holds({"seed": seed})

    def _holds(self, values: Mapping[str, Any]) -> bool:
        for (key, sign, text), matching in self._conditions:
            if key not in values:
                continue
            if sign in COMPARISONS:
                holds = COMPARISONS[sign](to_number(values[key]), to_number(text))
            else:
                holds = (_as_text(values[key]) in matching) != (sign == "!=")
            if not holds:
                return False
        return True

    def _resolve_key(self, key: str, keys: Collection[str]) -> str:
        """Return the dotted key that a word names. A section stands for its name, and `lr` for `optimizer.lr`."""
        for name in (f"{key}.name", key, f"resources.{key}"):
            if name in keys:
                return name
        varied = sorted(name for name in keys if len({repr(each.get(name)) for each in self._rows}) > 1)
        endings = [name for name in varied if name.endswith(f".{key}")]
        if len(endings) == 1:
            return endings[0]
        allowed = ", ".join(endings or varied[:20]) or "any key of the file"
        raise ConfigError(f"--only: no run of this {self._source} has the key {key}; allowed: {allowed}")


class RunFilter(ValueFilter):
    """The conditions of ``submit --only``, on all `runs` of a file."""

    def __init__(self, conditions: Sequence[str], runs: Sequence[Run], seeds: Sequence[int | None]) -> None:
        self._values = {(run.id, variant_name(run)): _values_of(run) for run in runs}
        super().__init__(conditions, self._values.values(), seeds)

    def accepts(self, run: Run, ignored: Collection[str] = ()) -> bool:
        """Return whether one of the file's runs meets the conditions, except those on the `ignored` keys."""
        return self.holds_for(self._values[run.id, variant_name(run)], ignored)


def _values_of(run: Run) -> dict[str, Any]:
    values = run.dotted_values() | {"resources.ranks": run.resources.ranks}
    return values | {"variant": run.variant.name} if run.variant else values


def _as_text(value: Any) -> str:
    if isinstance(value, list | tuple):
        return f"[{','.join(map(_as_text, value))}]"
    return "null" if value is None else str(value)


def _find_matching_texts(condition: Condition, column: Sequence[Any]) -> list[str]:
    """Return the values of a key that an equation lists. Raises ConfigError for an item that matches none."""
    if condition.sign in COMPARISONS:
        return []
    texts = list(dict.fromkeys(map(_as_text, column)))
    if condition.text in texts:  # a variant's name may hold a comma or a star
        return [condition.text]
    wholes = {normalize_text(condition.text), normalize_text(f"[{condition.text}]")}
    if found := [text for text in texts if normalize_text(text) in wholes]:
        return found
    for item in split_items(condition.text):
        matching = [item.strip()] if item.strip() in texts else [text for text in texts if matches_item(text, item)]
        if not matching:
            raise ConfigError(f"--only {condition.key}: no run has {item.strip()}; allowed: {', '.join(texts[:20])}")
        found += matching
    return found
