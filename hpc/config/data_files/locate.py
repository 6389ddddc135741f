"""Locate the files of a data set before any rank starts, with advice if they are missing."""

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from structlearn.hpc.config.data_files.foreign_formats import HEAD_BYTES, check_not_foreign
from structlearn.hpc.config.data_files.image_roots import expand_pattern, is_pattern
from structlearn.hpc.config.data_files.token_shards import (
    USUAL_SUFFIXES,
    assign_shards,
    select_other_files,
    select_token_files,
)
from structlearn.hpc.config.sections.data import (
    CustomData,
    DataConfig,
    Digits,
    ImageFiles,
    MnistM,
    Tabular,
    TextFiles,
    TokenFiles,
)
from structlearn.hpc.config.sections.data_images import ImageFolders, ImageNet
from structlearn.hpc.runtime.errors import ConfigError

IMAGE_ROOT_HINT: Final = (
    "a folder with a folder for each class, tar shards, a table of paths and labels, or a file that structlearn data "
    "pack has made"
)
BACKGROUNDS_HINT: Final = "a folder of photographs, such as the unpacked images of BSDS500"
IMAGENET_SOURCE: Final = "https://image-net.org (ILSVRC 2012) or Kaggle's imagenet-object-localization-challenge"
_MAX_NAMED: Final = 5
_PTB_SOURCE: Final = "the folder data of http://www.fit.vutbr.cz/~imikolov/rnnlm/simple-examples.tgz"
DEBIAN_FOLDERS: Final = {"fashion-mnist": Path("/usr/share/datasets/fashion-mnist")}
"""Folders in which Debian's packages install data sets."""


AMBIGUOUS_SUFFIXES: Final = (".jsonl", ".ndjson", ".xlsx", ".json")
"""Table suffixes that notes and logs also use. In a folder, such files count only if no other table matches."""
TABLE_SUFFIXES: Final = (".csv", ".tsv", ".txt", ".data", ".parquet", ".npz", *AMBIGUOUS_SUFFIXES)
"""Suffixes of table files; those of text formats may be followed by .gz."""
UNSUPPORTED_SUFFIXES: Final = (
    ".xls", ".ods", ".zip", ".tar", ".xml", ".html", ".pdf", ".arff", ".mat", ".h5", ".hdf5", ".npy", ".pkl",
    ".pickle", ".pt", ".feather", ".sav", ".dta", ".db", ".sqlite",
)  # fmt: skip
"""Suffixes of table formats that cannot be read. A single file with any other suffix is assumed to be text."""
SPLIT_WORDS: Final[Mapping[str, tuple[str, ...]]] = {
    "train": ("train", "training"),
    "valid": ("valid", "validation", "val", "dev"),
    "test": ("test", "testing"),
}
"""Words in file names that identify each split. The first one is used in messages."""


@dataclass(frozen=True)
class PublishedDataset:
    """The file layout in which an image data set is published.

    Attributes:
        about: a short description.
        files: the possible names of each file, by its role, with the preferred name first.
        folders: subfolders in which archives and other tools put the files.
        advice: how to get the files.
        labels: name of the optional file with the class names.
    """

    about: str
    files: Mapping[str, tuple[str, ...]]
    folders: tuple[str, ...]
    advice: str
    labels: str | None = None


def _idx_file_names(stem: str, kind: str) -> tuple[str, ...]:
    """Return an IDX file's possible names: with a hyphen (MNIST's site) or a dot (some unpackers), gzipped or not."""
    return tuple(f"{stem}{mark}{kind}-ubyte{suffix}" for suffix in ("", ".gz") for mark in "-.")


_MNIST: Final = {
    "train_images": _idx_file_names("train-images", "idx3"),
    "train_labels": _idx_file_names("train-labels", "idx1"),
    "test_images": _idx_file_names("t10k-images", "idx3"),
    "test_labels": _idx_file_names("t10k-labels", "idx1"),
}

PUBLISHED_DATASETS: Final[Mapping[str, PublishedDataset]] = {
    "mnist": PublishedDataset(
        about="70,000 handwritten digits, 28 x 28",
        files=_MNIST,
        folders=("MNIST/raw",),
        advice="download the four files of the MNIST database "
        "(https://ossci-datasets.s3.amazonaws.com/mnist/train-images-idx3-ubyte.gz and so on); "
        "they are read with or without unpacking",
    ),
    "fashion-mnist": PublishedDataset(
        about="70,000 pieces of clothing, 10 classes, 28 x 28",
        files=_MNIST,
        folders=("FashionMNIST/raw",),
        advice="install Debian's package dataset-fashion-mnist, or download the four files from "
        "https://github.com/zalandoresearch/fashion-mnist; they are read with or without unpacking",
    ),
    "cifar10": PublishedDataset(
        about="60,000 colour photographs, 10 classes, 32 x 32",
        files={f"data_batch_{i}": (f"data_batch_{i}.bin",) for i in range(1, 6)} | {"test_batch": ("test_batch.bin",)},
        folders=("cifar-10-batches-bin",),
        advice="unpack cifar-10-binary.tar.gz (the binary version, not the Python one) from "
        "https://www.cs.toronto.edu/~kriz/cifar.html",
        labels="batches.meta.txt",
    ),
    "cifar100": PublishedDataset(
        about="60,000 colour photographs, 100 classes, 32 x 32",
        files={"train": ("train.bin",), "test": ("test.bin",)},
        folders=("cifar-100-binary",),
        advice="unpack cifar-100-binary.tar.gz (the binary version, not the Python one) from "
        "https://www.cs.toronto.edu/~kriz/cifar.html",
        labels="fine_label_names.txt",
    ),
    "svhn": PublishedDataset(
        about="99,289 digits of house numbers, in colour, 32 x 32",
        files={"train": ("train_32x32.mat",), "test": ("test_32x32.mat",)},
        folders=(),
        advice="download train_32x32.mat and test_32x32.mat (format 2, cropped digits) from "
        "http://ufldl.stanford.edu/housenumbers",
    ),
}


def locate_data_files(config: DataConfig) -> dict[str, Path]:
    """Return the files of a data set: the purpose of each, and its path. Files are read only for an error.

    - ``digits``, and a function of the user's own: none.
    - Images: see ``PUBLISHED_DATASETS``. If ``root`` is given, only that folder (or its usual subfolder) is searched;
      else the first of ``$STRUCTLEARN_DATA/NAME``, ``~/.cache/structlearn/NAME``, ``./data/NAME`` and Debian's
      folder that holds all files. ``labels`` is included if the file with the names of the classes is there.
    - ``text``: ``all`` for a single file, else ``train``, ``valid``, ``test``, each with that word in its name.
    - ``tokens``: ``train`` and, where they exist, ``valid`` and ``test``. Further shards are ``train.1`` and so on.
    - ``tabular``: ``all`` for a single file, else ``train``, ``test`` and, where there is one, ``valid``.

    Raises:
        ConfigError: files are missing. The message says which, where they were looked for, and what to do.
    """
    match config:
        case Digits() | CustomData():
            return {}
        case ImageFiles() | MnistM():
            return _locate_published(config)
        case ImageFolders():
            root = Path(config.root).expanduser()
            if is_pattern(root):
                expand_pattern(root)
            elif not root.exists():
                hint = IMAGE_ROOT_HINT
                if isinstance(config, ImageNet):
                    hint = f"the folder of ImageNet, or its packed file; get it from {IMAGENET_SOURCE}"
                raise ConfigError(f"data.root: {root.absolute()} does not exist; give {hint}")
            return {}
        case TextFiles():
            return _locate_text(Path(config.root).expanduser())
        case TokenFiles():
            return _locate_tokens(Path(config.root).expanduser())
        case Tabular():
            return _locate_tables(config)


def _locate_text(root: Path) -> dict[str, Path]:
    if root.is_file():
        return {"all": root}
    needed = "a text file, or of three .txt files with train, valid and test in their names"
    if "ptb" in _name_words(root):
        needed += f"; the Penn Treebank is {_PTB_SOURCE}"
    _require_folder(root, needed)
    return _locate_splits(root, (".txt",), needed=("train", "valid", "test"))


def _locate_published(config: ImageFiles | MnistM) -> dict[str, Path]:
    if isinstance(config, MnistM):
        folder = Path(config.backgrounds).expanduser()
        if not folder.is_dir():
            raise ConfigError(f"data.backgrounds: {folder.absolute()} is no folder; give {BACKGROUNDS_HINT}")
        config = ImageFiles(name="mnist", root=config.root)
    published = PUBLISHED_DATASETS[config.name]
    if config.root is None:
        places = list(default_search_folders(config.name))
    else:
        places = [Path(config.root).expanduser()]
        _require_folder(places[0], f"the files of {config.name}; {published.advice}")
    missing = {}
    for place in places:
        for folder in (place, *(place / sub for sub in published.folders)):
            found, lacking = _find_in_folder(folder, published.files)
            if not lacking:
                labels = folder / published.labels if published.labels else None
                return found | ({"labels": labels} if labels and labels.is_file() else {})
            missing[folder] = f"{folder} ({'lacks ' + ', '.join(lacking) if found else 'none of them'})"
    names = ", ".join(names[0] for names in published.files.values())
    raise ConfigError(
        f"data.root: {config.name} needs the files {names}. Looked in: {'; '.join(missing.values())}. "
        f"What to do: {published.advice}, and set data.root to their folder"
    )


def default_search_folders(name: str) -> Iterator[Path]:
    """Yield the folders that are searched for an image data set if ``data.root`` is not given."""
    if shared := os.environ.get("STRUCTLEARN_DATA"):
        yield Path(shared).expanduser() / name
    yield Path("~/.cache/structlearn").expanduser() / name
    yield Path("data") / name
    if name in DEBIAN_FOLDERS:
        yield DEBIAN_FOLDERS[name]


def _find_in_folder(folder: Path, files: Mapping[str, tuple[str, ...]]) -> tuple[dict[str, Path], list[str]]:
    """Return the files that are in a folder, and the names of those that are missing."""
    found = {
        key: path
        for key, names in files.items()
        if (path := _first_existing(folder / name for name in names)) is not None
    }
    return found, [names[0] for key, names in files.items() if key not in found]


def _first_existing(paths: Iterable[Path]) -> Path | None:
    return next((path for path in paths if path.is_file()), None)


def _locate_token_pattern(pattern: Path) -> dict[str, Path]:
    """Return the shards that a pattern matches, also with another split's word in the place of `train`."""
    matched = expand_pattern(pattern)
    select = select_token_files if select_token_files(matched) else select_other_files
    files = set(select(matched))
    if select is select_other_files and len({re.sub(r"\d+", "", path.suffix) for path in files}) != 1:
        raise _no_token_files_error(pattern, matched)
    before, found, after = str(Path(*pattern.parts[-2:])).rpartition("train")
    after = re.sub(r"(\d|\{\d+\.\.\d+\}|\[[\d-]+\]|[?*])+", "*", after)  # other splits have other numbers
    base = pattern.parent.parent
    if found:
        for word in (*SPLIT_WORDS["valid"], *SPLIT_WORDS["test"]):
            for ending in (after, pattern.suffix):  # a small split may be one file, without a number
                with suppress(ConfigError):  # there is no such split
                    matches = select(expand_pattern(base / (before + word + ending)))
                    files.update(matches)
                    if matches:
                        break
    return assign_shards(pattern, sorted(files), SPLIT_WORDS, are_chosen=True)


def list_corpus_folder(root: Path) -> list[Path]:
    """Return the entries of a folder, and of its subfolders that are named after a split."""
    folders = [root, *(root / word for words in SPLIT_WORDS.values() for word in words)]
    return [path for folder in folders for path in folder.glob("*")]


def _locate_token_folder(root: Path) -> dict[str, Path]:
    """Return a file for each split, or else the shards in a folder and in its subfolders for the splits."""
    _require_folder(root, "a file of token ids, or of a folder with such files")
    with suppress(ConfigError):
        return _locate_splits(root, USUAL_SUFFIXES, needed=("train",), optional=("valid", "test"))
    entries = list_corpus_folder(root)
    if not (files := select_token_files(entries)):
        raise _no_token_files_error(root, entries)
    return assign_shards(root, files, SPLIT_WORDS, are_chosen=False)


def _no_token_files_error(root: Path, entries: list[Path]) -> ConfigError:
    """Return the error for a folder or pattern with other files. It names their format, if that is known."""
    try:
        for path in select_other_files(entries)[:_MAX_NAMED]:
            with suppress(OSError), path.open("rb") as file:
                check_not_foreign(path, file.read(HEAD_BYTES))
    except ConfigError as error:
        return error
    names = sorted(path.name for path in entries)
    found = ", ".join(names[:_MAX_NAMED]) + ", ..." * (len(names) > _MAX_NAMED)
    return ConfigError(
        f"data.root: {root} has no .bin, .npy or .ds file of token ids (found: {found or 'nothing'}); give the folder "
        f"that has them, or a pattern that matches them alone"
    )


def _locate_tokens(root: Path) -> dict[str, Path]:
    if is_pattern(root):
        return _locate_token_pattern(root)
    if not root.is_file():
        return _locate_token_folder(root)
    files = {"train": root}
    before, found, after = root.name.rpartition("train")
    for part in ("valid", "test"):
        path = _first_existing(root.with_name(before + word + after) for word in SPLIT_WORDS[part])
        if found and path:
            files[part] = path
    return files


def _locate_tables(config: Tabular) -> dict[str, Path]:
    if config.task == "classification" and isinstance(config.target, tuple) and len(config.target) != 1:
        raise ConfigError(
            f"data.target: got {list(config.target)}, but a classification has one target; "
            f"name one column, or set data.task: regression or multilabel"
        )
    root = Path(config.root).expanduser()
    if root.is_file():
        if _suffix_without_gz(root) in UNSUPPORTED_SUFFIXES:
            raise ConfigError(f"data.root: got {root}; a table ends in {', '.join(TABLE_SUFFIXES)}: convert it")
        return {"all": root}
    _require_folder(root, "a table such as a .csv file, or a folder with files that have train and test in their names")
    pairs = [path for path in root.glob("[!.]*.data") if path.with_suffix(".test").is_file()]
    if len(pairs) == 1 and not any("train" in path.name.lower() for path in root.iterdir()):  # as UCI publishes them
        return {"train": pairs[0], "test": pairs[0].with_suffix(".test")}
    return _locate_splits(root, TABLE_SUFFIXES, needed=("train", "test"), optional=("valid",))


def is_table(path: Path) -> bool:
    """Return whether a file's suffix is that of a table."""
    return _suffix_without_gz(path) in TABLE_SUFFIXES


def _suffix_without_gz(path: Path) -> str:
    """Return a file's suffix, ignoring a final .gz."""
    return Path(path.name.lower().removesuffix(".gz")).suffix


def _name_words(path: Path) -> list[str]:
    return re.findall("[a-z]+", path.name.lower())


def _require_folder(root: Path, needed: str) -> None:
    if not root.is_dir():
        kind = "is a file, not a folder" if root.exists() else "does not exist"
        raise ConfigError(f"data.root: {root.absolute()} {kind}; give the place of {needed}")


def _split_candidates(files: list[Path], word: str, training: Path | None) -> list[Path]:
    """Return the candidate files for a split, ignoring notes and copies, and dev_train.csv for validation."""
    usual = [path for path in files if path.suffix.lower() in {".csv", ".npz"}]
    if word == "valid" and training is not None:
        files = [path for path in files if path in usual or _suffix_without_gz(path) == _suffix_without_gz(training)]
    plain = [path for path in files if _suffix_without_gz(path) not in AMBIGUOUS_SUFFIXES]
    for some in (usual, plain, [path for path in files if _suffix_without_gz(path) != ".json"], files):
        whole = [path for path in some if set(SPLIT_WORDS[word][:2]) & set(_name_words(path))]
        short = [path for path in some if not re.search("train|test", path.name.lower())]
        inside = [path for path in some if word in path.name.lower()]
        if fitting := whole or inside or [path for path in short if set(SPLIT_WORDS[word]) & set(_name_words(path))]:
            return fitting
    return []


def _locate_splits(
    root: Path, endings: tuple[str, ...], needed: tuple[str, ...], optional: tuple[str, ...] = ()
) -> dict[str, Path]:
    """Return one file for each split, identified by a word in its name. No file may match two splits.

    Hidden files and those that macOS and Excel leave behind (._train.csv, ~$train.xlsx) are skipped.
    """
    files = sorted(
        path
        for path in root.iterdir()
        if _suffix_without_gz(path) in endings and not path.name.startswith((".", "~$")) and path.is_file()
    )
    # The Penn Treebank is published with a second copy, ptb.char.*, that has a blank after every character.
    copies = {f"ptb.char.{path.name.lower()[4:]}" for path in files if path.name.lower().startswith("ptb.")}
    files = [path for path in files if path.name.lower() not in copies]
    found: dict[str, Path] = {}
    for word in (*needed, *optional):
        fitting = _split_candidates(files, word, found.get("train"))
        if len(fitting) > 1:
            raise ConfigError(
                f"data.root: {len(fitting)} files in {root} have {word!r} in their names: "
                f"{', '.join(path.name for path in fitting)}; leave one of them there"
            )
        if fitting:
            found[word] = fitting[0]
    kinds = "table" if endings == TABLE_SUFFIXES else f"{' or '.join(endings)} file"
    if lacking := [word for word in needed if word not in found]:
        seen = ", ".join(path.name for path in files) or "none"
        raise ConfigError(
            f"data.root: no {kinds} in {root} has {' or '.join(map(repr, lacking))} in its name "
            f"(found: {seen}); put one file for each of {', '.join(needed)} there"
        )
    if len(set(found.values())) < len(found):
        names = ", ".join(sorted({path.name for path in found.values()}))
        raise ConfigError(f"data.root: a file in {root} has two of the words in its name ({names}); rename it")
    return found
