"""Filter, label and sort the runs of a report: `--only`, `--label` and `--order`."""

from __future__ import annotations

import math
import operator
import re
from collections import Counter
from dataclasses import replace
from fnmatch import fnmatchcase
from itertools import compress
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import pandas as pd

from structlearn.analysis import formats, groups, tables
from structlearn.analysis.groups import ordered, title, value_text
from structlearn.analysis.names import Names
from structlearn.analysis.options import OptionError, unknown

if TYPE_CHECKING:
    from collections.abc import Sequence

    from structlearn.analysis.load import Records
    from structlearn.analysis.options import Options

_BOUNDS: Final = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
_LABEL: Final = 60
_PARTS: Final = 4  # keys in the name of a setting, unless more are needed to tell settings apart


def selected(records: Records, conditions: Sequence[str]) -> Records:
    """Return the records of the runs that meet all conditions. Raises OptionError."""
    if not conditions:
        return records
    runs = records.runs[matching(records.runs, conditions, "--only")]
    absent = [name for name in groups.settings(runs) if all(map(groups.missing, runs[name]))]
    frames: dict[str, Any] = {
        name: frame[frame["run"].isin(runs["run"])].reset_index(drop=True)
        for name, frame in (vars(records) | {"runs": runs.drop(columns=absent)}).items()
        if isinstance(frame, pd.DataFrame)
    }
    return replace(records, **frames)


def matching(runs: pd.DataFrame, conditions: Sequence[str], flag: str) -> np.ndarray:
    """Return a mask of the runs that meet all conditions. Raises OptionError, with the flag, if there are none."""
    mask = np.ones(len(runs), dtype=bool)
    for condition in conditions:
        if not (parts := re.fullmatch(r"([^=!<>]+)(!=|<=|>=|==?|<|>)(.+)", condition)):
            raise OptionError(f"{flag}: got {condition!r}; write KEY=VALUE, KEY=A,B, KEY!=VALUE or 'KEY<=NUMBER'")
        key, sign, text = (part.strip() for part in parts.groups())
        column = groups.outcomes(runs) if key == "state" else runs[_column(runs, key, flag)]
        if sign not in _BOUNDS:
            # A state may be asked for that no run is in just now.
            places = _places(column, text, f"{flag} {key}", groups.OUTCOMES if key == "state" else ())
            mask &= np.isfinite(places) != (sign == "!=")
        elif math.isnan(bound := _number(text)):
            raise OptionError(f"{flag}: got {condition!r}; give a number after {sign}, such as 0.01")
        else:
            mask &= _BOUNDS[sign](np.array([_number(value) for value in column]), bound)
    if not mask.any():
        raise OptionError(f"{flag}: none of the {len(runs)} runs has {' and '.join(conditions)}; loosen a condition")
    return mask


def labelled(runs: pd.DataFrame, labels: Sequence[str]) -> Names:
    """Parse the user's labels, `KEY=TEXT` and `KEY:VALUE=TEXT`. Raises OptionError."""
    headings: dict[str, str] = {}
    texts: dict[tuple[str, str], str] = {}
    for label in labels:
        what, sign, text = (" ".join(part.split()) for part in label.partition("="))
        key, colon, value = what.partition(":")
        if not sign or len(text) > _LABEL or not text.isprintable() or (colon and not text):
            raise OptionError(
                f"--label: got {label[:100]!r}; write KEY=TEXT or KEY:VALUE=TEXT, with up to {_LABEL} letters of text"
            )
        name = _column(runs[groups.settings(runs)], key, "--label")
        if colon:
            found = runs[name][np.isfinite(_places(runs[name], value, f"--label {key}"))]
            texts |= {(name, value_text(each)): text for each in found}
        else:
            headings[name] = text
    names = Names(headings=headings, texts=texts)
    for name, text in headings.items():
        if any(formats.column(other, names).heading == text for other in {*runs.columns, *formats.KNOWN} - {name}):
            raise OptionError(f"--label {title(name)}: {text!r} is the heading of another column; give another text")
    return names


def arranged(records: Records, options: Options) -> tuple[Records, Names]:
    """Return the selected records, with runs labeled and sorted for all tables and figures, and the labels.

    Labels and order may name values that `only` excludes, so that one options file serves several selections.

    Raises:
        OptionError: If an option names a key or value that no run has.
    """
    if options.with_failed:
        records = replace(records, runs=records.runs.assign(averaged=records.runs["state"] == "done"))
    names, places = labelled(records.runs, options.label), _order(records.runs, options.order)
    records = selected(records, options.only)
    runs = records.runs
    apart = groups.differing(runs)
    names = replace(names, keys=list(dict.fromkeys([*(key for key in places if key in apart), *groups.varied(runs)])))
    places |= {name: _sorted(runs, name) for name in names.keys if name not in places}
    runs = groups.grouped(runs, _groups(runs, names)).assign(**{groups.ARRANGED: True})
    rows = pd.DataFrame({name: runs["run"].map(place) for name, place in places.items()}, index=runs.index)
    if "best" in rows:
        ranking = tables.ranking(tables.group_table(runs))
        rows["best"] = np.argsort(ranking)[pd.factorize(runs["group"])[0]]
    runs = runs.loc[rows.sort_values(list(places), kind="stable").index].reset_index(drop=True)
    return replace(records, runs=runs), names


def _groups(runs: pd.DataFrame, names: Names) -> list[str]:
    """Return the name of each run's setting. The name says how many seeds failed, since the mean omits them."""
    if not names.keys:
        subject = [names.value(name, runs[name].iloc[0]) for name in groups.SUBJECT if name in runs]
        return [" on ".join(subject) or "all runs"] * len(runs)
    needed = groups.keys(runs)
    identities = groups.identities(runs, needed)
    rows: dict[tuple[str, ...], dict[str, Any]] = {}
    for identity, values in zip(identities, runs[list(names.keys)].to_numpy(dtype=object), strict=True):
        row = dict(zip(names.keys, values, strict=True))
        first = [name for name, value in row.items() if not groups.missing(value)][:_PARTS]
        rows[identity] = {name: value for name, value in row.items() if name in first or name in needed}
    texts = dict(zip(rows, names.settings(list(rows.values())), strict=True))
    sizes = Counter(identities)
    for identity, count in Counter(compress(identities, groups.dropped(runs))).items():
        texts[identity] += f", {count} of {sizes[identity]} failed" * (count < sizes[identity])
    return [texts[identity] for identity in identities]


def _order(runs: pd.DataFrame, order: Sequence[str]) -> dict[str, dict[str, int]]:
    """Return each run's position for each sort column. Positions for `best` are filled in after the selection."""
    found: dict[str, dict[str, int]] = {}
    for word in order:
        if word == "best":
            found[word] = {}
            continue
        key, sign, text = (part.strip() for part in word.partition("="))
        name = _column(runs[groups.settings(runs)], key, "--order")
        found[name] = _sorted(runs, name, text if sign else None)
    return found


def _sorted(runs: pd.DataFrame, name: str, first: str | None = None) -> dict[str, int]:
    """Return each run's position by one column: the values listed in `first`, then the others in ascending order."""
    values = pd.Series(ordered(runs[name]), dtype=object)
    if first is not None:
        values = values.iloc[np.argsort(_places(values, first, f"--order {title(name)}"), kind="stable")]
    places = {repr(value): place for place, value in enumerate(values)}
    return {run: places[repr(value)] for run, value in zip(runs["run"], runs[name], strict=True)}


def _column(runs: pd.DataFrame, key: str, flag: str) -> str:
    """Return the column of `runs` that a key names. A section stands for its name, `lr` for `optimizer.lr`."""
    ranks = ["world_size"] if key in ("ranks", "world", "resources.ranks") else []
    for name in (f"config.{key}.name", f"config.{key}", key, *ranks):
        if name in runs:
            return name
    endings = [name for name in groups.differing(runs) if name.endswith(f".{key}")]
    if len(endings) == 1:
        return endings[0]
    everything = [title(str(name)) for name in runs.columns]
    raise unknown(f"{flag}: no such key", key, [title(name) for name in groups.varied(runs)] or everything, everything)


def _places(column: pd.Series[Any], text: str, what: str, also: Sequence[str] = ()) -> np.ndarray:
    """Return for each value the position of the first item of "A,B" that matches it; infinity if none does.

    An item that matches no value is an error, unless it is in `also`. Commas within brackets do not separate items.
    """
    values = [_form(value_text(value)) for value in column.tolist()]
    whole = [each for each in (text, f"[{text}]") if _form(each) in values]
    places = np.full(len(values), np.inf)
    for place, word in enumerate(whole[:1] or re.split(r",(?![^\[]*\])", text)):
        pattern, number = _form(word).replace("[", "[[]"), _number(word)
        near = (number, _number(f"{number:g}")) if not word.strip().isdecimal() else (number,)  # as tables round
        found = np.array(
            [fnmatchcase(value, pattern) or any(_number(value) == each for each in near) for value in values]
        )
        if not found.any() and word.strip() not in also:
            raise unknown(what, word.strip(), also or map(value_text, ordered(column)))
        places[found] = np.minimum(places[found], place)
    return places


def _form(text: str) -> str:
    return "".join(text.lower().split())


def _number(value: Any) -> float:
    try:
        return float(value)
    except (TypeError, ValueError):
        return math.nan
