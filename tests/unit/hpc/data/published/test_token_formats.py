"""The token files of other tools: those that are read give their ids, and the others are refused by their cause."""

import bz2
import gzip
import io
import json
import lzma
import re
import struct
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from structlearn.hpc.config.data_files.token_files import read_token_layout
from structlearn.hpc.config.sections.data import TokenFiles
from structlearn.hpc.data import load_dataset
from structlearn.hpc.runtime.errors import ConfigError
from tests.docs.fixtures import pretraining
from tests.support.token_formats import write_datatrove, write_litdata, write_megatron


def text_ids(vocabulary, dtype, count=30_000):
    """Return ids of which the small ones are frequent, as in a tokenized text."""
    return (vocabulary ** np.random.default_rng(0).random(count)).astype(dtype)


def assert_is_read(root, ids, **keys):
    data = load_dataset(TokenFiles(root=str(root), length=10, **keys), 0)
    found = data.train.inputs[:].flatten().tolist()
    assert found == ids[: (len(ids) * 18 // 20 - 1) // 10 * 10].tolist()
    return data


@pytest.mark.parametrize(
    ("write", "name", "dtype", "removed"),
    [
        (write_megatron, "web_text_document.bin", "<u2", ""),
        (write_megatron, "web_text_document.bin", "<i4", ""),
        (write_datatrove, "00000_shuffled.ds", "<u2", ""),
        (write_datatrove, "00000_shuffled.ds", "<u4", "00000_shuffled.ds.index"),
        (write_datatrove, "00000_shuffled.ds", "<u4", "00000_shuffled.ds.metadata"),
    ],
)
def test_a_file_beside_the_ids_gives_their_type(tmp_path, write, name, dtype, removed):
    ids = text_ids(50_257 if dtype == "<u2" else 70_000, dtype)
    write(tmp_path / name, np.split(ids, [7, 500]))
    if removed:
        (tmp_path / removed).unlink()
    for root in (tmp_path, tmp_path / name, tmp_path / "*"):
        assert "left out" not in " ".join(assert_is_read(root, ids).notes)
    assert read_token_layout(tmp_path / name, f"uint{8 * ids.itemsize}").tokens == len(ids)
    with pytest.raises(ConfigError, match="says; leave it out"):
        read_token_layout(tmp_path / name, "uint8")
    for side_file in set(tmp_path.iterdir()) - {tmp_path / name}:
        with pytest.raises(ConfigError, match=r"give th(e \.bin|at) file"):
            read_token_layout(side_file, "uint16")


def test_the_index_of_an_earlier_corpus_is_ignored(tmp_path):
    write_megatron(tmp_path / "train.bin", [text_ids(70_000, "<i4")])
    (ids := text_ids(300, "<u2", 5000)).tofile(tmp_path / "train.bin")
    assert_is_read(tmp_path, ids)


@pytest.mark.parametrize(("name", "root"), [("part-{}-00000.npy", ""), ("{}.ds", "*.ds"), ("{}.tokens", "*.tokens")])
def test_bare_ids_are_read_under_any_name(tmp_path, name, root):
    ids = text_ids(100_278, "<u4")
    for number, shard in enumerate(np.split(ids, 2)):
        shard.tofile(tmp_path / name.format(number))
    assert_is_read(tmp_path / root, ids, dtype="uint32")


def test_an_unknown_suffix_needs_a_header_or_a_type(tmp_path):
    (ids := text_ids(300, "<u2")).tofile(path := tmp_path / "corpus.dat")
    with pytest.raises(ConfigError, match="layout of this file is not known"):
        read_token_layout(path, None)
    with pytest.raises(ConfigError, match=r"found: corpus\.dat"):
        assert_is_read(tmp_path, ids)
    with path.open("wb") as file:
        np.save(file, ids)
    assert_is_read(path, ids)


def test_ds_files_that_are_linked_as_bin_files_are_read_once(tmp_path):
    (ids := text_ids(300, "<u2")).tofile(tmp_path / "0.ds")
    (tmp_path / "0.bin").symlink_to("0.ds")
    assert_is_read(tmp_path / "0.*", ids)


@pytest.mark.parametrize("vocabulary", [65, 50_257, 128_256, 262_144, 1_000_000])
@pytest.mark.parametrize(("stored", "advised"), [("<u4", "uint32"), ("<i4", "uint32"), ("<i8", "int64")])
@pytest.mark.parametrize("dtype", [None, "uint16"])
def test_wider_ids_are_refused_despite_outliers(tmp_path, vocabulary, stored, advised, dtype):
    ids = text_ids(vocabulary, stored)
    ids[[0, 10_001, 20_001]] = 2**31 - 1
    if stored == "<i4":
        ids[::7] = -100
    ids.tofile(tmp_path / "train.bin")
    with pytest.raises(ConfigError, match=f"set data.dtype: {advised}$"):
        read_token_layout(tmp_path / "train.bin", dtype)


def alternating(first, second):
    return np.stack([first, np.resize(second, len(first))], 1).ravel()


IDS = text_ids(50_257, "<u2")
UNUSUAL = {
    "padded": (np.where(np.arange(len(IDS)) % 512 < 21, IDS, 0), None),
    "padded with the largest id": (np.where(np.arange(len(IDS)) % 512 < 21, IDS, 65_535), None),
    "a table at its beginning": (np.concatenate([alternating(IDS[:5000], [0]), IDS]), None),
    "digits and blanks": (alternating(2 + IDS % 10, [0] * 30 + [1]), None),
    "states and actions": (alternating(IDS, [0, 3, 1, 2]), "uint16"),
    "begins like litdata": (np.concatenate([[1, 12, 40], IDS]), "uint32"),
    "begins like safetensors": (np.concatenate([[5, 8827], IDS]), "int64"),
    "bytes of a text": (np.frombuffer(b"some words, and others\n" * 100, "u1"), "uint8"),
}


@pytest.mark.parametrize("case", UNUSUAL)
def test_unusual_ids_are_read(tmp_path, case):
    ids, dtype = UNUSUAL[case]
    ids.astype(dtype or "uint16").tofile(tmp_path / "train.bin")
    assert read_token_layout(tmp_path / "train.bin", dtype).tokens == len(ids)


def table_bytes(open_writer):
    table, file = pa.table({"input_ids": IDS.reshape(100, -1).tolist()}), io.BytesIO()
    with open_writer(file, table.schema) as writer:
        writer.write_table(table)
    return file.getvalue()


FOREIGN = {
    "gzip": (lambda: gzip.compress(IDS.tobytes()), "compressed"),
    "bzip2": (lambda: bz2.compress(IDS.tobytes()), "compressed"),
    "xz": (lambda: lzma.compress(IDS.tobytes(), preset=0), "compressed"),
    "zstd": (lambda: pa.compress(IDS.tobytes(), "zstd", asbytes=True), "compressed"),
    "lz4": (lambda: pa.compress(IDS.tobytes(), "lz4", asbytes=True), "compressed"),
    "arrow": (lambda: table_bytes(pa.ipc.new_stream), "an Arrow file"),
    "feather": (lambda: table_bytes(pa.ipc.new_file), "an Arrow file"),
    "parquet": (lambda: table_bytes(pq.ParquetWriter), "a Parquet file"),
    "tfrecord": (lambda: struct.pack("<QI", 303, 77) + b"\n\xac\x02\n" + IDS.tobytes(), "a TFRecord file"),
    "lfs": (lambda: b"version https://git-lfs.github.com/spec/v1\noid sha256:0\n", "Git LFS"),
}


@pytest.mark.parametrize("name", FOREIGN)
def test_another_format_is_refused_by_its_name_whatever_the_suffix_and_the_type(tmp_path, name):
    make, cause = FOREIGN[name]
    for suffix in (name, "bin"):
        (tmp_path / f"data-0.{suffix}").write_bytes(make())
        for root, dtype in (("", None), (f"*.{suffix}", "uint8"), (f"data-0.{suffix}", "uint16")):
            with pytest.raises(ConfigError, match=cause) as error:
                assert_is_read(tmp_path / root, IDS, dtype=dtype)
            assert "data.dtype" not in str(error.value)


@pytest.mark.parametrize("dtype", [None, "uint16", "int32"])
@pytest.mark.parametrize("separator", [", ", ",", "\n"])
def test_ids_that_are_written_as_text_are_refused(tmp_path, separator, dtype):
    (tmp_path / "train.bin").write_text(json.dumps(IDS.tolist(), separators=(separator, ":"))[:8000])
    with pytest.raises(ConfigError, match="looks like text"):
        read_token_layout(tmp_path / "train.bin", dtype)


@pytest.mark.parametrize("documents", [1, 3, 6000])
@pytest.mark.parametrize("stored", ["<u2", "<i4"])
def test_a_chunk_of_litdata_is_refused_as_such(tmp_path, documents, stored):
    path = write_litdata(tmp_path, np.split(IDS.astype(stored), documents))
    for dtype in (None, "uint16", "int32"):
        with pytest.raises(ConfigError, match="litdata"):
            read_token_layout(path, dtype)


@pytest.mark.parametrize("documents", [1, 6000])
def test_a_shard_of_mosaicml_is_refused_as_such(tmp_path, documents):
    columns, ids = b'{"column_encodings": ["ndarray:int32"], "column_names": ["tokens"]}', IDS.astype("<i4")
    offsets = np.linspace(0, ids.nbytes, documents + 1) + 4 * (documents + 2) + len(columns)
    table = np.array([documents, *offsets]).astype("<u4")
    (path := tmp_path / "shard.00000.mds").write_bytes(table.tobytes() + columns + ids.tobytes())
    for dtype in (None, "uint16", "uint32"):
        with pytest.raises(ConfigError, match="MosaicML"):
            read_token_layout(path, dtype)


def test_a_compressed_chunk_of_litdata_is_refused_as_such(tmp_path):
    (path := tmp_path / "chunk-0-0.zstd.bin").write_bytes(pa.compress(IDS.tobytes(), "zstd", asbytes=True))
    (tmp_path / "index.json").write_text(json.dumps({"chunks": [{"filename": path.name}]}))
    with pytest.raises(ConfigError, match="litdata"):
        read_token_layout(path, None)


def test_the_guides_conversions_give_the_ids(tmp_path, monkeypatch):
    guide = (Path(__file__).parents[5] / "docs/guides/pretraining.md").read_text(encoding="utf-8")
    section = guide.partition("## Use tokens from other tools")[2].partition("\n## ")[0]
    pretraining.prepare(tmp_path)
    monkeypatch.chdir(tmp_path)
    for code in re.findall(r"```python\n(.*?)```", section, re.DOTALL):
        exec(code, {})
    pretraining.check_conversions(tmp_path)
