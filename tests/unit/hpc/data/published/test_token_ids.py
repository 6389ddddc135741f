"""Files of token ids."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from structlearn.hpc.config.data_files.dataset_metadata import read_dataset_metadata
from structlearn.hpc.config.data_files.locate import locate_data_files
from structlearn.hpc.config.sections.data import TokenFiles
from structlearn.hpc.data import load_dataset
from structlearn.hpc.runtime.errors import RunError

IDS = np.random.default_rng(0).permutation(1000).astype("<u2")


def with_header(magic: int, version: int, dtype: str) -> bytes:
    return np.array([magic, version, len(IDS)], "<i4").tobytes().ljust(1024, b"\0") + IDS.astype(dtype).tobytes()


def load(folder: Path, content: Any, **keys: Any) -> Any:
    if isinstance(content, bytes):
        path = folder / "train.bin"
        path.write_bytes(content)
    else:
        path = folder / "train.npy"
        np.save(path, content)
    return load_dataset(TokenFiles(root=str(path), length=7, **keys), 0)


FORMS = {
    "bare": (IDS.tobytes(), {}),
    "wide": (IDS.astype("<i8").tobytes(), {"dtype": "int64"}),
    "llm.c": (with_header(20240520, 1, "<u2"), {}),
    "llm.c wide": (with_header(20240801, 7, "<u4"), {}),
    "npy": (IDS.astype(">i4").reshape(10, 100), {}),
}


@pytest.mark.parametrize("form", FORMS)
def test_windows_are_the_ids_and_their_successors(tmp_path: Path, form: str) -> None:
    data = load(tmp_path, FORMS[form][0], **FORMS[form][1])
    assert (data.outputs, data.input_shape, data.input_type) == (1000, (7,), "int64")
    assert data.train.inputs[:].flatten().tolist() == IDS[:896].tolist()
    assert data.test.targets[:].flatten().tolist() == IDS[951:].tolist()


@pytest.mark.parametrize(
    ("others", "sizes"), [("val", (142, 14, 0)), ("test", (135, 7, 14)), ("val test", (142, 14, 14))]
)
def test_files_beside_it_are_the_other_splits(tmp_path: Path, others: str, sizes: Any) -> None:
    (tmp_path / "meta.pkl").write_text("not a pickle")
    for name in others.split():
        IDS[:100].tofile(tmp_path / f"{name}.bin")
    data = load(tmp_path, IDS.tobytes(), vocab_size=1024)
    folder = TokenFiles(root=str(tmp_path), length=7)
    assert read_dataset_metadata(folder, locate_data_files(folder)).samples == sizes
    assert (*map(len, data.parts().values()), data.outputs) == (*sizes, 1024)


def test_the_fingerprint_follows_the_ids_and_the_subset(tmp_path: Path) -> None:
    fingerprints = {load(tmp_path, ids.tobytes()).fingerprint() for ids in (IDS, IDS, np.where(IDS == 5, 6, IDS))}
    subset = TokenFiles(root=str(tmp_path), length=7, train_size=9)
    assert len(fingerprints | {load_dataset(subset, seed).fingerprint() for seed in (0, 1)}) == 4


@pytest.mark.parametrize(
    ("name", "root"),
    [("web_{}_{}.bin", ""), ("web_{}_{}.bin", "*.bin"), ("web_{}_{}.bin", "web_train_{9..11}.bin"),
     ("{}/{}.npy", ""), ("{}/{}.npy", "train/*.npy")],
)  # fmt: skip
def test_shards_equal_one_joined_file(tmp_path: Path, name: str, root: str) -> None:
    shards = {("train", 9): IDS[:300], ("train", 10): IDS[300:303], ("train", 11): IDS[303:], ("val", 0): IDS[:100]}
    for words, ids in shards.items():
        path = tmp_path / "shards" / name.format(*words)
        path.parent.mkdir(parents=True, exist_ok=True)
        np.save(path, ids) if path.suffix == ".npy" else ids.tofile(path)
    IDS[:100].tofile(tmp_path / "val.bin")
    config = TokenFiles(root=str(tmp_path / "shards" / root), length=7)
    data = load_dataset(config, 0)
    assert data.train.targets[:].flatten().tolist() == IDS[1:995].tolist()
    assert data.fingerprint() == load(tmp_path, IDS.tobytes()).fingerprint()
    assert read_dataset_metadata(config, locate_data_files(config)).samples == (142, 14, 0)


def test_other_files_are_counted_and_two_series_are_not_joined(tmp_path: Path) -> None:
    IDS.tofile(tmp_path / "train_old.bin")
    assert "left out 1 other file: train_old.bin" in " ".join(load(tmp_path, IDS.tobytes()).notes)
    with pytest.raises(RunError, match="several series"):
        locate_data_files(TokenFiles(root=str(tmp_path)))


@pytest.mark.parametrize("vocabulary", [65, 256, 5000, 32000, 50257, 65536])
def test_ids_of_any_vocabulary_are_not_taken_for_other_numbers(tmp_path: Path, vocabulary: int) -> None:
    draw = np.random.default_rng(0)
    for ids in (draw.integers(vocabulary, size=2000), draw.zipf(1.2, 2000).clip(max=vocabulary - 1)):
        assert load(tmp_path, ids.astype("<u2").tobytes()).outputs == ids.max() + 1


WRONG = {
    "a zip file": (b"PK\x03\x04" + IDS.tobytes(), {}),
    "float32 numbers": (IDS.astype("<f4").tobytes(), {}),
    "float64 numbers": (np.sin(IDS / 1).tobytes(), {}),
    "16-bit floats": (np.sin(IDS).astype("<f2").tobytes(), {}),
    "big-endian": (IDS.astype(">u2").tobytes(), {}),
    "single bytes": ((IDS % 65).astype("u1").tobytes(), {}),
    "unknown version": (with_header(20240520, 2, "<u2"), {}),
    "its type is wider": ((IDS.astype("<u4") * 150).tobytes(), {}),
    "read as uint32, every second": (IDS.astype("<i8").tobytes(), {"dtype": "uint32"}),
    "check that the file was written as uint32": (IDS.tobytes(), {"dtype": "uint32"}),
    "is 999, but .* 0 to 998; raise data.vocab_size": (IDS.tobytes(), {"vocab_size": 999}),
    "is -1, but": (IDS.astype(int) - 1, {}),
    "not a whole number of ids": (IDS.tobytes()[:-1], {}),
    "not the 1,000 ids that its header names": (with_header(20240520, 1, "<u2")[:-2], {}),
    "holds float64": (IDS / 1, {}),
    "got int32, but .* holds uint16": (IDS, {"dtype": "int32"}),
    "Python objects": (IDS.astype(object), {}),
    "empty file": (b"", {}),
    "looks like text": (b"some words\n" * 100, {}),
    "5 tokens for 'valid', but one sample takes 8": (IDS[:100], {}),
}


@pytest.mark.parametrize("message", WRONG)
def test_wrong_files_are_refused(tmp_path: Path, message: str) -> None:
    with pytest.raises(RunError, match=message):
        load(tmp_path, WRONG[message][0], **WRONG[message][1])


def test_a_pattern_of_shards_finds_a_validation_file_without_a_number(tmp_path):
    for name in ("train_1.bin", "train_2.bin", "val.bin"):
        (tmp_path / name).touch()
    files = locate_data_files(TokenFiles(root=str(tmp_path / "train_*.bin")))
    assert files["valid"] == tmp_path / "val.bin"
