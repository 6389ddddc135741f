"""Published values are read as people save them, and doubts are named with their line."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import load_sweep
from structlearn.jobs.sweep.published_values.published import PublishedRow, read_published, save_published
from structlearn.jobs.sweep.published_values.published_table import MAX_BYTES, MAX_ROWS

Read = Callable[..., tuple[list[PublishedRow], list[str]]]
SWEEP = """
metrics: [{name: accuracy, top_k: 2, alias: Top2}]
sweep:
  grid: {optimizer.lr: [0.1, 0.001]}
  variants:
    SGD: {optimizer.name: sgd, regularizers: [{name: shade, strength: 2}]}
    Adam: {optimizer.name: adam}
    AdamW: {optimizer.name: adamw}
"""


def reader(folder: Path, sweep: str) -> Read:
    (folder / "sweep.yaml").write_text(f"run_dir: {folder / 'runs'}\n{sweep}")
    runs = load_sweep(folder / "sweep.yaml").runs

    def read(text: str, encoding: str = "utf-8") -> tuple[list[PublishedRow], list[str]]:
        (folder / "values.csv").write_bytes(text.encode(encoding))
        return read_published(folder / "values.csv", runs)

    return read


@pytest.fixture(scope="module")
def read(tmp_path_factory: pytest.TempPathFactory) -> Read:
    return reader(tmp_path_factory.mktemp("published"), SWEEP)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252"])
def test_another_encoding_is_refused(read: Read, encoding: str) -> None:
    with pytest.raises(ConfigError, match=r"values\.csv.*save it as UTF-8") as error:
        read("variant,test_accuracy,source\nSGD,0.9,Müller", encoding)
    assert str(error.value).count("values.csv") == 1


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize(
    "text",
    [
        'variant,data.name,test_accuracy,parameters,source\nSGD,digits,0.9856±0.001,"1,200,000","Müller, 2020"',
        "sep=;\r\nVariant;Dataset;Test accuracy (%);Params;Source;;\r\n\r\nsgd;DIGITS;98,56 ± 0,1;1,2M;Müller, 2020;;",
        "T\r\tMETHOD\tdata\ttest error\t#Params (K)\tsource\r\t SGD \tdigits\t1.44 +/- .1 %\t1 200\tMüller, 2020\r\t",
    ],
)
def test_all_forms_store_the_same_values(read: Read, tmp_path: Path, text: str, encoding: str) -> None:
    rows, warnings = read(text, encoding)
    save_published(tmp_path, rows)
    row = {
        "variant": "SGD",
        "point": {"data.name": "digits"},
        "scores": {"test_accuracy": 0.9856, "parameters": 1200000},
        "spreads": {"test_accuracy": 0.001},
        "source": "Müller, 2020",
    }
    (stored,) = json.loads((tmp_path / "sweep/published.json").read_text())["rows"]
    assert stored.pop("decimals")["test_accuracy"] == [4, 3]
    assert stored == row
    assert not warnings
    save_published(tmp_path, [])
    assert not (tmp_path / "sweep/published.json").exists()


@pytest.mark.parametrize(
    ("headings", "cells", "scores", "warned"),
    [
        ("accuracy", "98,560", {"test_accuracy": 0.9856}, 2),
        ("test acc (%)", "0.9", {"test_accuracy": 0.009}, 1),
        ("Top-5 val. error (fraction)", "0.25", {"valid_top5_accuracy": 0.75}, 0),
        ("loss;flops", "1.234;\u2013", {"test_loss": 1.234}, 1),
        (
            "test_loss;GFLOPs;parameters",
            "1,234;0,5;147.000",
            {"test_loss": 1.234, "flops": 5e8, "parameters": 147e3},
            0,
        ),
        ("test top2;test_mse;notes", "50%;1.234,5;x", {"test_Top2": 0.5, "test_mse": 1234.5}, 1),
        ("Training seconds;network_bytes (G)", "12.5;1.5", {"train_seconds": 12.5, "network_bytes": 1.5e9}, 0),
        ("Tokens (B);samples (M)", "2.5;3", {"tokens": 2.5e9, "samples": 3e6}, 0),
        ("test_bleu;test_bleu_std", "27.3;1", {"test_bleu": 27.3}, 2),
    ],
)
def test_scores_get_our_names_and_units(read: Read, headings: str, cells: str, scores: Any, warned: int) -> None:
    (row,), warnings = read(f"variant;source;{headings}\nSGD;s;{cells}")
    assert (row.scores, len(warnings)) == (scores, warned)


def test_tokens_are_a_key_if_the_runs_set_them(tmp_path: Path) -> None:
    (tmp_path / "ids.bin").write_bytes(bytes(4000))
    data = f"data: {{name: tokens, root: {tmp_path / 'ids.bin'}, length: 8, vocab_size: 4}}\nmodel: {{name: gpt}}"
    read = reader(tmp_path, f"{data}\nsweep: {{grid: {{tokens: [5e8, 2e9]}}, variants: {{A: {{}}}}}}")
    rows, _ = read("variant,Tokens,valid_loss,source\nA,2B,3.2,s\nA,5e8,3.4,s")
    assert [row.point for row in rows] == [{"tokens": 2e9}, {"tokens": 5e8}]


@pytest.mark.parametrize(
    ("heading", "cell", "point"),
    [
        ("lr", "1,00E-03", {"optimizer.lr": 0.001}),
        ("optimizer", "AdamW", {"optimizer.name": "adam", "optimizer.decoupled": True}),
        ("optimizer.name", "adam", {"optimizer.name": "adam", "optimizer.decoupled": False}),
        ("regularizers.0.strength", "2", {"regularizers.0.strength": 2}),
        ("model.widths", "256, 256", {"model.widths": [256, 256]}),
        ("data.name", "-", {}),
    ],
)
def test_keys_get_the_values_of_the_runs(read: Read, heading: str, cell: str, point: Any) -> None:
    (row,), _ = read(f"variant;source;flops;{heading}\nOther;s;1;{cell}")
    assert row.point == point


@pytest.mark.parametrize(
    ("line", "kept", "named"),
    [
        ("SDG,sgd,1,s", 2, "SGD?"),
        ("SGD,lion,1,s", 1, "lion"),
        ("SGD,adam,1,s", 1, "adam"),
        ("sgd,SGD,1,s", 1, "line 2"),
    ],
)
def test_a_doubtful_row_is_named(read: Read, line: str, kept: int, named: str) -> None:
    rows, (warning,) = read(f"variant,optimizer,flops,source\nSGD,sgd,1,s\n\n{line}")
    assert len(rows) == kept
    assert "line 4" in warning
    assert named in warning


@pytest.mark.parametrize(
    ("rest", "line"),
    [
        ("flops\nSGD,s,1\nSGD,s,2", 3),
        ("accuracy\nSGD,s,98\nAdam,s,0.9", 3),
        ("accuracy\nSGD,s,98,5", 2),
        ("accuracy\nSGD,s,101", 2),
        ("accuracy\nSGD,s,98-99", 2),
        ("error\nSGD,s,0.8", 2),
        ('loss\nSGD,s,"1,234"', 2),
        ("loss\nSGD,s,1.2.3", 2),
        ("parameters\nSGD,s,1.2", 2),
        ("flops\n,s,1", 2),
        ('flops\nSGD,"s,1\nAdam,"t",2', 2),
        ("flops,data.nmae\nSGD,s,1,digits", 1),
        ("accuracy,test_accuracy\nSGD,s,1,1", 1),
        ("flops", 1),
        ("flops\nSGD,s,147K ± 500", 2),
    ],
)
def test_a_mistake_is_refused_with_its_line(read: Read, rest: str, line: int) -> None:
    with pytest.raises(ConfigError, match=f"csv: line {line}:"):
        read(f"variant,source,{rest}")


def test_other_files_are_refused(read: Read, tmp_path: Path) -> None:
    header, row = "variant,flops,source\n", "SGD,1,s\n"
    for text in ("", "PK\x03\x04", header + row * (MAX_ROWS + 1), header + row + "\n" * MAX_BYTES):
        with pytest.raises(ConfigError):
            read(text)
    for path in (tmp_path, tmp_path / "missing.csv"):
        with pytest.raises(ConfigError):
            read_published(path, [])


def test_a_script_keeps_its_names_and_units(tmp_path: Path) -> None:
    read = reader(tmp_path, "command: echo {n}\nmonitor: val/acc\nsweep: {variants: {A: {}}, grid: {n: [1, 2]}}")
    rows, (warning,) = read("variant,N,Val/Acc,accuracy,source\nA,2,91.5,90,s")
    assert rows == [PublishedRow("A", {"n": 2}, {"val/acc": 91.5, "accuracy": 90}, {}, "s")]
    assert "accuracy" in warning


def test_gosgd_means_uncompressed_gossip_and_gossip_means_every_form(tmp_path: Path) -> None:
    read = reader(tmp_path, "sweep: {grid: {exchange.name: [gossip, gosgd]}, variants: {A: {}}}")
    rows, _ = read("variant,exchange,valid_loss,source\nA,GoSGD,3.2,s\nA,gossip,3.4,s")
    gossip = {"exchange.name": "gossip"}
    assert [row.point for row in rows] == [gossip | {"exchange.compress": "none"}, gossip]
