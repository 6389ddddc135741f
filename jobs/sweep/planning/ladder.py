"""Record which keys set the sizes and the lengths of a sweep's runs, so that tables compare like with like."""

import json
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from structlearn.arguments.ladder_file import LADDER_FILE, LENGTH_KEYS, Ladder, is_method_key
from structlearn.arguments.stored_json import to_json
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import SweepSource
from structlearn.jobs.sweep.file.script_runs import ScriptKind
from structlearn.jobs.sweep.file.variant_search import VariantSearch
from structlearn.jobs.sweep.state.stored_file import StoredFile
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


def save_ladder(folder: SweepFolder, source: SweepSource, earlier_files: Collection[str]) -> None:
    """Write the ladder of a submitted file, and of the earlier files whose runs the tables still show.

    If one of these is not stored, the sweep does not know its ladder and records none.
    """
    path, sources, run_dir = folder.metadata / LADDER_FILE, [source], folder.path.absolute()
    try:
        for name in sorted(earlier_files):
            stored = StoredFile.decode(json.loads((folder.stored_files / f"{name}.json").read_bytes()))
            with stored.in_directory():
                sources.append(stored.parse(run_dir))
        ladder = find_ladder(sources)
    except OSError, ValueError, TypeError, ConfigError:
        path.unlink(missing_ok=True)
        return
    write_atomically(path, json.dumps(to_json(ladder)) + "\n", durable=False)


def find_ladder(sources: Sequence[SweepSource]) -> Ladder:
    """Return the lengths and the sizes among the keys with several listed values in a variant. Draws are neither.

    A size is a key of `model`. For a script, it is any key that all variants have, unless it is a usual one of a
    method, or only follows the length in a `zip`.
    """
    values: dict[tuple[str, str], set[str]] = defaultdict(set)
    followers, variants = set[str](), set[str]()
    for source in sources:
        sweep = source.file.sweep
        (shared,) = source.kind.spell_keys([dict(_flatten(source.values))], [], source.values)
        for name, fixed in (sweep.variants or {"": {}}).items():
            own = source.searches.get(name, VariantSearch())
            columns = {key: [value] for key, value in (shared | dict(_flatten(fixed or {}))).items()}
            for key, column in (columns | sweep.grid | sweep.zip | own.grid | own.zip).items():
                values[name, key].update(map(repr, column))
            followers.update(_follow_length(sweep.zip), _follow_length(own.zip))
            variants.add(name)
    varied = list(dict.fromkeys(key for (_, key), found in values.items() if len(found) > 1))
    others = [key for key in varied if key not in LENGTH_KEYS]
    if isinstance(sources[0].kind, ScriptKind):
        others = [key for key in others if all((name, key) in values for name in variants) and key not in followers]
        sizes = [key for key in others if not is_method_key(key) and key.partition(".")[0] not in {"seed", "run_dir"}]
    else:
        sizes = [key for key in others if key.partition(".")[0] == "model"]
    return Ladder([key for key in varied if key in LENGTH_KEYS], sizes)


def _flatten(values: Mapping[Any, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in values.items():
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def _follow_length(columns: Mapping[str, Sequence[Any]]) -> Iterator[str]:
    """Yield the keys of a `zip` that have one value for each of its lengths, and another for the next."""
    texts = {key: list(map(repr, column)) for key, column in columns.items()}
    for length in texts.keys() & LENGTH_KEYS:
        for key, column in texts.items():
            if len(set(zip(column, texts[length], strict=True))) == len(set(column)) == len(set(texts[length])):
                yield key
