"""Characters in windows."""

import gzip
import io
import pickle
from functools import partial
from itertools import product
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from torch import Tensor

from structlearn.hpc.config.sections.data import TextFiles
from structlearn.hpc.data import load_dataset
from structlearn.hpc.data.published import character_text
from structlearn.hpc.data.reading import lazy_rows
from structlearn.hpc.runtime.errors import ConfigError, RunError
from tests.support.same_data import assert_same_data


@pytest.fixture
def files(tmp_path: Path) -> dict[str, Path]:
    found = {part: tmp_path / f"{part}.txt" for part in ("train", "valid", "test")}
    found["train"].write_bytes("the cat — sat\non the mat\n".encode())
    found["valid"].write_bytes(b"the sea\r\nat ten\n")
    found["test"].write_bytes(b"a hat on a mat")
    return found


def spell(rows: Tensor, labels: tuple[str, ...]) -> list[str]:
    return ["".join(labels[i] for i in row) for row in rows.tolist()]


def test_windows_are_the_text_cut_without_overlap(files: dict[str, Path]) -> None:
    source = character_text.read_character_text(files, length=5)
    assert source.labels == tuple(sorted(set("the cat — sat\non the mat\n")))
    assert spell(source.train.inputs, source.labels) == ["the c", "at — ", "sat\no", "n the"]
    assert spell(source.train.targets, source.labels) == ["he ca", "t — s", "at\non", " the "]
    assert spell(source.test.inputs, source.labels) == ["a hat", " on a"]


def test_line_ends_are_one_character(files: dict[str, Path]) -> None:
    source = character_text.read_character_text(files, length=7)
    assert spell(source.valid.inputs, source.labels) == ["the sea", "\nat ten"]


def test_a_window_and_its_last_target_fit_exactly(files: dict[str, Path]) -> None:
    assert len(character_text.read_character_text(files, length=13).test) == 1
    with pytest.raises(RunError, match=r"test.txt: 14 characters, but one sample takes 15 \(data.length \+ 1\)"):
        character_text.read_character_text(files, length=14)


def test_targets_are_the_next_inputs(files: dict[str, Path]) -> None:
    part = character_text.read_character_text(files, length=4).train
    assert part.inputs.dtype == part.targets.dtype == torch.int64
    assert torch.equal(part.inputs.flatten()[1:], part.targets.flatten()[:-1])


def test_an_unknown_character_is_named(files: dict[str, Path]) -> None:
    files["test"].write_text("a hat\non a zebra, quick", encoding="utf-8")
    with pytest.raises(
        RunError, match=r"test.txt: character ',' \(U\+002C, line 2\) and 7 more is not in the training"
    ):
        character_text.read_character_text(files, length=3)


def test_not_utf8(files: dict[str, Path]) -> None:
    for content in ("caf — au lait".encode().replace(b" ", b"\xe9", 1), "cafкофе с молоком".encode("cp1251")):
        files["valid"].write_bytes(content)
        with pytest.raises(RunError, match=r"valid.txt: line 1 is not text in utf-8.*data.encoding"):
            character_text.read_character_text(files, length=3)


WESTERN = "Un café, s'il vous plaît — “merci”.\r\nAnd the rest is plain.\n" * 20
WIDE = ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be"]
SCRIPTS = [WESTERN, "ACGT" * 200, "Мороз и солнце; день чудесный!\n" * 20, "春眠不觉晓。一处处闻啼鸟😀。\n" * 40]


@pytest.mark.parametrize(
    ("text", "encoding"),
    [(WESTERN, "cp1252"), (WESTERN, "utf-8-sig"), (SCRIPTS[2], "cp1251"), *product(SCRIPTS, WIDE)],
    ids=lambda value: ascii(value[:9]),
)
def test_any_encoding_gives_the_samples_of_utf8(tmp_path: Path, text: str, encoding: str) -> None:
    (tmp_path / "a.txt").write_bytes(text.encode(encoding))
    source = character_text.read_character_text({"all": tmp_path / "a.txt"}, 5, encoding)
    expected = text.replace("\r\n", "\n")
    assert source.labels == tuple(sorted(set(expected)))
    assert "".join(spell(source.train.inputs, source.labels))[:300] == expected[:300]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "cp1252", *WIDE])
def test_a_large_text_is_read_as_needed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str) -> None:
    pieces = [*"plain text é", "\r", "\n", "\r\n", *("" if encoding == "cp1252" else "春😀\ufeff")]
    (tmp_path / "a.txt").write_bytes("".join(np.random.default_rng(0).choice(pieces, 12_000)).encode(encoding))
    config = TextFiles(root=str(tmp_path / "a.txt"), length=9, batch_size=4, carry="16" in encoding, encoding=encoding)
    held = load_dataset(config, 0)
    monkeypatch.setattr(lazy_rows, "MAX_HELD_BYTES", 0)
    monkeypatch.setattr(character_text, "_PAGE", 13)
    stored = load_dataset(config, 0)
    assert stored.train.is_lazy
    assert_same_data(held, stored, config)
    backwards = stored.train.inputs.index_select(0, torch.arange(len(held.train), device="cpu").flip(0))
    assert (tmp_path / "a.txt").read_text(encoding).startswith("".join(spell(backwards.flip(0), held.labels)))


def saved(write) -> bytes:
    file = io.BytesIO()
    write(file)
    return file.getvalue()


def tokens(vocabulary: int, dtype: str) -> bytes:
    """Return token numbers of which the small ones are frequent, as in a tokenized text."""
    return (vocabulary ** np.random.default_rng(0).random(4000)).astype(dtype).tobytes()


BINARY = {
    **{
        f"{dtype}-{vocabulary}": tokens(vocabulary, dtype)
        for dtype, vocabulary in product(["<u2", ">u2", "<u4", "<i8"], [65, 256, 50257])
    },
    "bytes": tokens(65, "u1"),
    "large tokens": np.random.default_rng(0).integers(1000, 30000, 4000).astype("u2").tobytes(),
    "floats": np.random.default_rng(0).random(2000).tobytes(),
    "npy": saved(lambda file: np.save(file, np.frombuffer(WESTERN.encode(), np.uint8))),
    "npz": saved(lambda file: np.savez(file, text=WESTERN)),
    "gzip": gzip.compress(WESTERN.encode()),
    "pickle": pickle.dumps(WESTERN * 20),
    "parquet": saved(pd.DataFrame({"text": [WESTERN]}).to_parquet),
    **{kind: saved(partial(Image.new("RGB", (40, 40), "gray").save, format=kind)) for kind in ("png", "jpeg", "bmp")},
}


@pytest.mark.parametrize("encoding", ["utf-8", "latin-1"])
@pytest.mark.parametrize("kind", BINARY)
def test_binary_files_are_refused(tmp_path: Path, kind: str, encoding: str) -> None:
    (tmp_path / "a.txt").write_bytes(BINARY[kind])
    with pytest.raises(ConfigError, match=r"a.txt: this is no text.*data.name: tokens"):
        character_text.read_character_text({"all": tmp_path / "a.txt"}, 5, encoding)


@pytest.mark.parametrize(("text", "encoding"), list(product(SCRIPTS, WIDE)), ids=lambda value: ascii(value[:9]))
def test_a_wide_encoding_is_not_taken_for_utf8(tmp_path: Path, text: str, encoding: str) -> None:
    (tmp_path / "a.txt").write_bytes(text.encode(encoding))
    with pytest.raises(ConfigError, match=r"a.txt: .*data.encoding.*utf-16"):
        character_text.read_character_text({"all": tmp_path / "a.txt"}, length=5)


def test_a_text_may_have_some_control_characters(tmp_path: Path) -> None:
    text = "\x1b[1mone document\x1b[0m\x01and its end\0" * 30
    (tmp_path / "a.txt").write_text(text)
    assert character_text.read_character_text({"all": tmp_path / "a.txt"}, 5).labels == tuple(sorted(set(text)))


def test_an_empty_file(files: dict[str, Path]) -> None:
    files["train"].write_bytes(b"")
    with pytest.raises(RunError, match=r"train.txt: 0 characters"):
        character_text.read_character_text(files, length=3)
