"""Images in tar shards and in tables of paths: the same samples as in class folders."""

import gzip
import io
import json
import os
import re
import tarfile
from pathlib import Path

import cv2
import numpy as np
import pandas as pd
import pytest
from devices import DEVICE
from typer.testing import CliRunner

from structlearn.hpc.config.data_files.locate import locate_data_files
from structlearn.hpc.config.sections.data_images import CustomImages, ImageColumns
from structlearn.hpc.data import build_loader, load_dataset
from structlearn.hpc.data.prediction_inputs import read_prediction_inputs
from structlearn.hpc.images import tar_index
from structlearn.hpc.images.open_dataset import open_images
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.cli import app

pytestmark = pytest.mark.device_ci

CLASSES = ("None", "bär", "cat")
SPLITS = ("train",) * 3 + ("val", "test")


@pytest.fixture(scope="module")
def photos(tmp_path_factory):
    """A folder of 30 images, and a row for each in random order."""
    root, rng, rows = tmp_path_factory.mktemp("set") / "photos", np.random.default_rng(0), []
    for number in rng.permutation(30):
        split, label = SPLITS[number % 5], CLASSES[number % 3]
        name = f"{split}/{label}/a {number:02}.{('jpg', 'png')[number % 2]}"
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        cv2.imwrite(str(root / name), rng.integers(0, 256, (12, 9 + number, 3), np.uint8))
        rows.append({"id": number, "file": name, "label": label, "split": split})
    return root, pd.DataFrame(rows)


def write_tar(path, members):
    path.parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(path, "w") as archive:
        for name, content in members:
            info = tarfile.TarInfo(name)
            info.size = len(content)
            archive.addfile(info, io.BytesIO(content))
    return path


def samples(root, rows, suffix=".cls", text=str):
    for row in rows.itertuples():
        name = Path(row.file)
        yield name.name, (root / name).read_bytes()
        yield name.stem + suffix, text(row.label).encode()


def write_shards(folder, photos, name="{split}-{number:03}.tar", **keys):
    root, rows = photos
    for split, some in rows.groupby("split"):
        for number in range(2):
            write_tar(folder / name.format(split=split, number=number), samples(root, some[number::2], **keys))
    return folder


def settings(root, encoding="utf-8", **columns):
    return CustomImages(
        root=str(root), size=8, batch_size=4, threads=1, encoding=encoding, columns=ImageColumns(**columns)
    )


def content(root, **columns):
    """Return the classes, and the augmented training batches and the held-out ones."""
    config = settings(root, **columns)
    locate_data_files(config)
    dataset = load_dataset(config, 1)
    loader = build_loader(dataset, config, DEVICE, seed=1, rank=0, world_size=1)
    parts = (loader.epoch_batches(1, 1), loader.evaluation_batches("valid"), loader.evaluation_batches("test"))
    return dataset.labels, dataset.content, [(x.tolist(), y.tolist()) for part in parts for x, y in part]


@pytest.fixture(scope="module")
def expected(photos):
    return content(photos[0])


@pytest.mark.parametrize(
    ("pattern", "keys"),
    [
        ("", {}),
        ("*.tar", {"suffix": ".txt", "text": "\ufeff{}\r\n".format}),
        ("{train,val,test}-{000..001}.tar", {"suffix": ".json", "text": lambda x: json.dumps({"w": 1, "Label": x})}),
        ("", {"name": "{split}/{number}.tar"}),
    ],
)
def test_shards_give_the_samples_of_the_folder(photos, expected, tmp_path, pattern, keys):
    assert content(write_shards(tmp_path, photos, **keys) / pattern) == expected


def test_a_tar_file_of_the_folder_gives_its_samples(photos, expected, tmp_path):
    with tarfile.open(tmp_path / "all.tar", "w") as archive:
        archive.add(photos[0], "./photos")
    assert content(tmp_path / "all.tar") == expected
    for split in set(SPLITS):
        with tarfile.open(tmp_path / f"{split}_1.tar", "w") as archive:
            archive.add(photos[0] / split, f"{split}_1")
    assert content(tmp_path / "*_1.tar") == expected


def test_member_names_are_only_names_and_numbers_sort_by_size(photos, tmp_path):
    image = (photos[0] / photos[1].file[0]).read_bytes()
    for shard in "ab":  # with the same keys
        members = [(f"../{n}.{end}", data) for n in range(12) for end, data in (("jpg", image), ("cls", b"%d" % n))]
        write_tar(tmp_path / "in" / f"{shard}.tar", [*members, ("../0.mask.png", image), ("._0.jpg", b"")])
    source = open_images(tmp_path / "in")
    assert source.listing.classes == tuple(map(str, range(12)))
    assert (len(source.listing), source.listing.skipped, source.read(23)) == (24, {".png": 2}, image)
    assert source.describe(1) == f"0.jpg in {tmp_path}/in/b.tar"
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["a.tar", "b.tar", "in"]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda data: data[:700], "is truncated"),
        (lambda data: data[: len(data.rstrip(b"\0")) // 512 * 512 - 512], "is truncated"),  # between two members
        (lambda data: data[: len(data.rstrip(b"\0")) // 512 * 512 - 300], "is truncated"),  # within a header
        (lambda data: data[:2048] + b"x" * 3000 + data[5048:], "is damaged after"),
        (lambda data: data * 2, "joined with cat"),
        (lambda _: b"", "is no tar file"),
        (gzip.compress, "is compressed.*gunzip < train-001.tar"),
    ],
)
def test_a_damaged_or_compressed_shard_is_named(photos, tmp_path, change, message):
    shard = write_shards(tmp_path, photos) / "train-001.tar"
    shard.write_bytes(change(shard.read_bytes()))
    with pytest.raises((ConfigError, RunError), match=f"train-001.tar: .*{message}"):
        open_images(tmp_path)


def test_unsuitable_shards_are_refused(photos, tmp_path):
    root, rows = photos
    every = list(samples(root, rows))
    for members, message in (
        (every[::2], "have no labels; needed"),
        (every[:-1], "no label for 1 image:"),
        (samples(root, rows.assign(label=rows.file), ".txt"), "too many for classes"),
        (every[1::2], "hold no images"),
        ([(every[0][0], b"text"), *every[1:]], "1 of 30 images cannot be read: .* in .*one.tar"),
    ):
        with pytest.raises((ConfigError, RunError), match=message):
            load_dataset(settings(write_tar(tmp_path / "one.tar", members)), 0)
    with pytest.raises(ConfigError, match=r"no file matches 2 of its 4 names, such as .*train-002\.tar"):
        locate_data_files(settings(write_shards(tmp_path, photos) / "train-{000..003}.tar"))
    with pytest.raises(ConfigError, match=r"one\.tar to none"):
        open_images(tmp_path)


def test_the_index_is_cached_until_the_shard_changes(photos, tmp_path, monkeypatch):
    for name, value in {"CACHE_FOLDER": str(tmp_path / "cache"), "CACHE_FROM_IMAGES": 1, "SETTLED_NS": 0}.items():
        monkeypatch.setattr(tar_index, name, value)
    shard = write_tar(tmp_path / "a.tar", samples(*photos))
    first = tar_index.read_tar_index(shard)
    with monkeypatch.context() as patch:
        patch.delattr(tarfile, "open")
        assert tar_index.read_tar_index(shard) == first
    write_tar(shard, samples(photos[0], photos[1][::-1]))
    os.utime(shard, (0, 0))
    assert tar_index.read_tar_index(shard).names == first.names[::-1]


WRITERS = {
    "a.csv": lambda rows, path: rows.to_csv(path),
    "b.csv": lambda rows, path: rows.assign(file=rows.file.str.replace("/", "\\")).to_csv(
        path, sep=";", encoding="cp1252", index=False
    ),
    "c.tsv": lambda rows, path: rows.drop(columns="id").to_csv(
        path, sep="\t", encoding="utf-16", header=False, index=False
    ),
    "d.parquet": lambda rows, path: rows.set_axis(list("wxyz"), axis=1).to_parquet(path),
    "e.jsonl": lambda rows, path: rows.to_json(path, orient="records", lines=True),
    "f.xlsx": lambda rows, path: rows.to_excel(path, index=False),
}  # fmt: skip


@pytest.mark.parametrize("name", WRITERS)
def test_a_table_gives_the_samples_of_the_folder(photos, expected, tmp_path, name):
    root, rows = photos
    (tmp_path / "in").symlink_to(root)
    WRITERS[name](rows.assign(file="./in/" + rows.file), tmp_path / name)
    encoding = {"b.csv": "cp1252", "c.tsv": "utf-16"}.get(name, "utf-8")
    assert content(tmp_path / name, encoding=encoding) == expected


def test_labels_of_shards_in_another_encoding_need_the_key(photos, expected, tmp_path):
    root, rows = photos
    for split, some in rows.groupby("split"):
        members = [
            (name, data.decode().encode("cp1252") if name.endswith(".cls") else data)
            for name, data in samples(root, some)
        ]
        write_tar(tmp_path / f"{split}.tar", members)
    with pytest.raises(ConfigError, match=r"\.tar: its member .*\.cls .*data\.encoding"):
        content(tmp_path)
    assert content(tmp_path, encoding="cp1252") == expected


def test_tables_of_splits_with_absolute_paths_and_named_columns(photos, expected, tmp_path):
    root, rows = photos
    rows = rows.assign(file=f"{root}/" + rows.file, kind=rows.label, label=rows.id % 2)
    for split, some in rows.groupby("split"):
        some.drop(columns="split").to_csv(tmp_path / f"{split}.csv", index=False)
    assert content(tmp_path, label="Kind") == expected
    rows[["id", "file"]][rows.split == "test"].to_csv(tmp_path / "test.csv", index=False)
    dataset = load_dataset(settings(tmp_path), 0)
    assert (dataset.labels, len(dataset.test)) == (("0", "1"), 0)
    assert any("test.csv: is left out" in note for note in dataset.notes)


def test_class_folders_take_precedence_over_a_table_beside_them(photos, expected, tmp_path):
    root, rows = photos
    (tmp_path / "images").symlink_to(root)
    rows.assign(label=rows.id % 2).to_csv(tmp_path / "labels.csv")
    assert content(tmp_path) == expected
    assert f"give '{tmp_path}/labels.csv'" in load_dataset(settings(tmp_path), 0).notes[-1]
    assert content(tmp_path, label="label")[0] == content(tmp_path / "labels.csv")[0] == ("0", "1")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda rows: rows.assign(file=rows.file.str.replace("a 0", "b 0")), "10 of its 30 images do not exist"),
        (lambda rows: rows.drop(columns="file"), "none of its columns"),
        (lambda rows: rows.rename(columns={"label": "a"}).assign(b=rows.id % 2), "any of a, b may hold the classes"),
        (lambda rows: rows.assign(label=rows.id / 7), "too many for classes"),
        (lambda rows: rows.assign(label=rows.label.where(rows.id != 1)), "no label for 1 image"),
        (lambda rows: rows.assign(label=rows.label.where(rows.id != 3, "dog")), "dog: no such class"),
        (lambda rows: rows.replace({"val": "other"}), "has 'other', but a split is train, val or test"),
        (lambda rows: pd.concat([rows, rows[:1].assign(label="dog")]), "give each image one class"),
        (lambda rows: rows[:0], "has no rows"),
    ],
)
def test_unsuitable_tables_are_refused(photos, tmp_path, change, message):
    root, rows = photos
    change(rows.assign(file=f"{root}/" + rows.file)).to_csv(tmp_path / "a.csv", index=False)
    with pytest.raises(ConfigError, match=re.escape(message)):
        load_dataset(settings(tmp_path / "a.csv"), 0)


def test_prediction_inputs_need_no_labels_and_keep_their_order(photos, tmp_path):
    root, rows = photos
    paths = [root / name for name in rows.file]
    pd.DataFrame({"image": paths}).to_csv(tmp_path / "new.csv", index=False)
    write_tar(tmp_path / "in" / "new.tar", list(samples(root, rows))[::2])
    for given in ("new.csv", "in", "in/*.tar"):
        found = read_prediction_inputs(tmp_path / given, settings(root), {"labels": CLASSES})
        assert [Path(name).name for name in found.names] == [path.name for path in paths]
        assert [found.samples.source.read(index) for index in range(30)] == [path.read_bytes() for path in paths]


def test_shards_and_tables_are_packed(photos, expected, tmp_path):
    root, rows = photos
    rows.assign(file=f"{root}/" + rows.file, kind=rows.label, label=0).to_csv(tmp_path / "a.csv")
    for number, given in enumerate(
        ([write_shards(tmp_path / "in", photos)], [tmp_path / "a.csv", "--label-column", "kind"])
    ):
        out = tmp_path / f"{number}.h5"
        for command in (["info"], ["verify"], ["pack", "--out", out]):
            done = CliRunner().invoke(app, ["data", *map(str, [*command, *given]), "--json"], catch_exceptions=False)
            assert json.loads(done.stdout)["parts"] == {"train": 18, "valid": 6, "test": 6}
        assert content(out) == expected
