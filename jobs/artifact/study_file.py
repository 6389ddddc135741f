"""Write settings as sweep files without a search. A variant with several settings lists them in its own `zip`.

The submitted file cannot serve: only a sweep with `tune` stores it, and a folder may hold the runs of many files.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from structlearn.jobs.artifact.settings import Setting
from structlearn.jobs.sweep.file.variant_links import WEIGHTS_KEY
from structlearn.jobs.sweep.search.tuning.cell import points_agree


@dataclass
class StudyFile:
    """Settings that one sweep file can hold, and the position of their version of the code."""

    version: int
    settings: list[Setting]

    def values(self) -> dict[str, Any]:
        """Return the file's keys, except `run_dir`."""
        common = _shared([setting.values for setting in self.settings])
        seeds = sorted({seed for setting in self.settings for seed in setting.seeds})
        # Where a variant starts from another's model, only sweep.seeds may vary the seed.
        is_linked = any(setting.source for setting in self.settings)
        has_same_seeds = is_linked or all(len(setting.seeds) == len(seeds) for setting in self.settings)
        rows, variants, exclude = _make_rows(self.settings), {}, []
        for name, group in _by_variant(self.settings).items():
            points = [rows[setting].point for setting in group]
            if has_same_seeds:
                own = {seed for setting in group for seed in setting.seeds}
                exclude += [{"variant": name, "seed": seed} for seed in seeds if seed not in own]
            else:
                points = [rows[setting].point | {"seed": seed} for setting in group for seed in setting.seeds]
            variant = variants[name] = dict(rows[group[0]].fixed)
            if group[0].source:
                variant[WEIGHTS_KEY] = {"variant": group[0].source.variant}
            if keys := _all_keys(points):
                variant["zip"] = {key: [point.get(key) for point in points] for key in keys}
        sweep: dict[str, Any] = {"seeds": seeds} if seeds and has_same_seeds else {}
        sweep |= variants.get("", {"variants": variants})
        if exclude:
            sweep["exclude"] = exclude
        return common | {"sweep": sweep}


def split_into_files(settings: Sequence[Setting]) -> list[StudyFile]:
    """Return few files that hold all settings; mostly one. A variant stays together if it can."""
    files: list[StudyFile] = []
    for group in _by_variant(settings).values():
        by_version: dict[int, list[Setting]] = {}
        for setting in group:
            by_version.setdefault(min(common_versions(setting) or setting.versions), []).append(setting)
        for version, same_code in by_version.items():
            is_whole = _fit_together(_with_sources(same_code))
            for part in [same_code] if is_whole else [[setting] for setting in same_code]:
                _add_to_file(files, version, part)
    return sorted(files, key=lambda file: file.version)


def common_versions(setting: Setting) -> frozenset[int]:
    """Return the versions of the code that fit a setting and those that it starts from."""
    return frozenset.intersection(*(link.versions for link in setting.chain))


def _add_to_file(files: list[StudyFile], version: int, settings: Sequence[Setting]) -> None:
    for file in files:
        joined = _with_sources([*file.settings, *settings])
        if file.version == version and _fit_together(joined):
            file.settings = joined
            return
    files.append(StudyFile(version, _with_sources(settings)))


def _with_sources(settings: Iterable[Setting]) -> list[Setting]:
    return list(dict.fromkeys(link for setting in settings for link in setting.chain))


def _fit_together(settings: Sequence[Setting]) -> bool:
    """Return whether `submit` would make exactly these settings of one file."""
    kinds = {(bool(setting.variant), "command" in setting.values, bool(setting.seeds)) for setting in settings}
    runs = [(setting.identity, setting.source, seed) for setting in settings for seed in setting.seeds or [0]]
    if len(kinds) > 1 or len(set(runs)) < len(runs):
        return False
    groups = _by_variant(settings)
    if "command" in settings[0].values:  # a gap in a zip would give a script the value null
        return all(
            len({frozenset(setting.values) - {"resources"} for setting in group}) == 1 for group in groups.values()
        )
    if not any(setting.source for setting in settings):
        return True
    if any(len({setting.source and setting.source.variant for setting in group}) > 1 for group in groups.values()):
        return False
    rows = _make_rows(settings)
    for setting in settings:
        if setting.source:
            offered = groups[setting.source.variant]
            if [other for other in offered if points_agree(rows[other].point, rows[setting].point)] != [setting.source]:
                return False
    return True


@dataclass
class _Row:
    """A setting as the fixed keys of its variant, and its values in the variant's `zip`."""

    fixed: dict[str, Any]
    point: dict[str, Any]


def _make_rows(settings: Sequence[Setting]) -> dict[Setting, _Row]:
    common, rows = _shared([setting.values for setting in settings]), dict[Setting, _Row]()
    for group in sorted(_by_variant(settings).values(), key=lambda group: len(group[0].chain)):
        own = [{key: value for key, value in setting.values.items() if key not in common} for setting in group]
        whole = {key for key in _all_keys(own) if not _can_split([values.get(key) for values in own])}
        # A run finds its first model by the keys that both zips have. So a section in which it differs from that
        # model's run, as by a rate tuned for each data set, must be spelled in another way: whole.
        for setting, values in zip(group, own, strict=True):
            theirs = rows[setting.source].point if setting.source else {}
            whole |= {
                key.partition(".")[0] for key, value in _split(values, whole).items() if theirs.get(key, value) != value
            }
        whole -= {"resources"}
        flat = [_split(values, whole) for values in own]
        fixed = {key: value for key, value in _shared(flat).items() if _has_plain_keys(value)}
        if not group[0].variant:
            fixed = {}
        for setting, values in zip(group, flat, strict=True):
            rows[setting] = _Row(fixed, {key: value for key, value in values.items() if key not in fixed})
    return rows


def _can_split(sections: Sequence[Any]) -> bool:
    """Return whether the values of a key are sections that a `zip` can list key by key. There, null sets nothing."""
    if not all(isinstance(section, dict) and section and _has_plain_keys(section) for section in sections):
        return False
    shapes = {(repr(section.get("name")), frozenset(section)) for section in sections}
    return len(shapes) == 1 and not any(None in section.values() for section in sections)


def _has_plain_keys(value: Any) -> bool:
    """Return whether a value stays the same if it is written with dotted keys."""
    return not isinstance(value, dict) or all(
        str(key).isidentifier() and _has_plain_keys(inner) for key, inner in value.items()
    )


def _split(values: Mapping[str, Any], whole: Collection[str]) -> dict[str, Any]:
    flat: dict[str, Any] = {}
    for section, value in values.items():
        flat |= {section: value} if section in whole else {f"{section}.{key}": inner for key, inner in value.items()}
    return flat


def _shared(rows: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the items that all rows have. For a script, 1 is neither 1.0 nor true."""
    return {
        key: value
        for key, value in rows[0].items()
        if all(key in row and repr(row[key]) == repr(value) for row in rows)
    }


def _all_keys(rows: Iterable[Mapping[str, Any]]) -> list[str]:
    return list(dict.fromkeys(key for row in rows for key in row))


def _by_variant(settings: Iterable[Setting]) -> dict[str, list[Setting]]:
    groups: dict[str, list[Setting]] = {}
    for setting in settings:
        groups.setdefault(setting.variant, []).append(setting)
    return groups
