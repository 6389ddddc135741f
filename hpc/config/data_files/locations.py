"""Where a configuration reads its data, under names that stay when the data move."""

from contextlib import suppress
from pathlib import Path

from structlearn.arguments.root_names import name_root
from structlearn.hpc.config.data_files.image_roots import expand_pattern, is_pattern
from structlearn.hpc.config.data_files.locate import locate_data_files
from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.sections.data import CustomData, DataConfig, ImageFiles, MnistM
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.runtime.errors import ConfigError


def data_locations(data: DataConfig) -> dict[str, list[str]]:
    """Return the absolute paths of the files or folders of built-in data, by a name; none if they are missing."""
    found: dict[str, list[Path]] = {}
    name = name_root(getattr(data, "root", None) or "", getattr(data, "root_folders", 0))
    with suppress(ConfigError, OSError):
        files = list(locate_data_files(data).values())
        if isinstance(data, ImageFiles | MnistM):  # an unpacked file has another name, and so is no other version
            found = {f"{data.name}/{file.name}": [file] for file in files}
        elif isinstance(data, ImageFolders):
            root = Path(data.root).expanduser()
            found[name] = expand_pattern(root) if is_pattern(root) else [root]
        elif files:
            found[name] = files
        if isinstance(data, MnistM):
            found[Path(data.backgrounds).name] = [Path(data.backgrounds).expanduser()]
    return {name or "data.root": [str(path.absolute()) for path in paths] for name, paths in found.items()}


def option_texts(data: DataConfig) -> list[str]:
    """Return the options of a data function that may be paths."""
    options = flatten_keys(dict(data.options), into_lists=True) if isinstance(data, CustomData) else {}
    return [value for value in options.values() if isinstance(value, str)]
