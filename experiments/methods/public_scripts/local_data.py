"""Write small data sets in the formats that the public scripts read."""

import gzip
import pickle
import shutil
import tarfile
from collections import Counter
from pathlib import Path
from typing import Final

import numpy as np
import pandas as pd

from experiments._shared.shared_data import MINILM

VOCABULARY: Final = 1000


def write_all(data: Path, checkouts: Path, out: Path) -> None:
    """Fill the folder `out`, unless it exists."""
    if out.exists():
        return
    partial = out.with_suffix(".partial")
    shutil.rmtree(partial, ignore_errors=True)
    for name in ("characters", "words", "cora", "pairs"):
        (partial / name).mkdir(parents=True)
    write_fashion(data, partial / "fashion", train=60_000, test=10_000)
    write_fashion(data, partial / "fashion-small", train=6400, test=2000)
    write_characters(data, partial / "characters")
    write_words(checkouts / "examples/word_language_model/data/wikitext-2", partial / "words")
    write_cora(data, partial / "cora")
    write_photographs(data, partial / "photographs")
    write_pairs(data, partial / "pairs")
    write_encoder(partial / "encoder")
    partial.rename(out)


def write_fashion(data: Path, out: Path, train: int, test: int) -> None:
    """Write the first images of Fashion-MNIST where torchvision looks for MNIST."""
    raw = out / "MNIST/raw"
    raw.mkdir(parents=True)
    for split, count in (("train", train), ("t10k", test)):
        for kind, header, size in (("images-idx3", 16, 28 * 28), ("labels-idx1", 8, 1)):
            name = f"{split}-{kind}-ubyte"
            content = gzip.decompress((data / "fashion-mnist" / f"{name}.gz").read_bytes())
            (raw / name).write_bytes(content[:4] + count.to_bytes(4, "big") + content[8 : header + count * size])


def write_characters(data: Path, out: Path) -> None:
    """Write Tiny Shakespeare as character codes, with the last tenth for validation."""
    alphabet, codes = np.unique(list((data / "shakespeare.txt").read_text()), return_inverse=True)
    train, valid = np.split(codes.astype(np.uint16), [len(codes) * 9 // 10])
    train.tofile(out / "train.bin")
    valid.tofile(out / "val.bin")
    characters = dict(enumerate(alphabet.tolist()))
    numbers = {character: number for number, character in characters.items()}
    (out / "meta.pkl").write_bytes(pickle.dumps({"vocab_size": len(alphabet), "itos": characters, "stoi": numbers}))


def write_words(wikitext: Path, out: Path) -> None:
    """Write three parts of WikiText-2, with all but the commonest words replaced by `<unk>`."""
    train = (wikitext / "valid.txt").read_text().splitlines()[:1000]
    held_out = (wikitext / "test.txt").read_text().splitlines()
    known = dict(Counter(" ".join(train).split()).most_common(VOCABULARY))
    for split, lines in (("train", train), ("valid", held_out[:150]), ("test", held_out[150:600])):
        with (out / f"{split}.txt").open("w") as file:
            for line in lines:
                print(*(word if word in known else "<unk>" for word in line.split()), file=file)


def write_cora(data: Path, out: Path) -> None:
    """Write Cora as an archive of two text files."""
    cora = np.load(data / "cora/cora.npz")
    np.savetxt(out / "cora.content", np.column_stack([np.arange(len(cora["y"])), cora["x"], cora["y"]]), fmt="%d")
    np.savetxt(out / "cora.cites", cora["edges"].T, fmt="%d")
    with tarfile.open(out.with_suffix(".tgz"), "w:gz", compresslevel=1) as archive:
        archive.add(out, "cora")


def write_photographs(data: Path, out: Path) -> None:
    """Copy the first photographs of the first three classes of Imagenette."""
    for split, count in (("train", 130), ("val", 50)):
        for folder in sorted((data / "imagenette" / split).iterdir())[:3]:
            (out / split / folder.name).mkdir(parents=True)
            for file in sorted(folder.iterdir())[:count]:
                shutil.copy(file, out / split / folder.name)


def write_pairs(data: Path, out: Path) -> None:
    """Write pairs of TREC questions. Every second pair is relevant: both questions are of one class."""
    generator = np.random.default_rng(0)
    for split, source, count in (("train", "train", 320), ("validation", "test", 200)):
        table = pd.read_csv(data / "trec" / f"{source}.tsv", sep="\t", quoting=3)
        queries, others = table[:count], table[count:]
        pairs = []
        for number, query in enumerate(queries.itertuples()):
            relevant = number % 2
            candidates = others.question[(others.label == query.label) == relevant]
            pairs.append((query.question, generator.choice(candidates), relevant))
        columns = ["query", "product_title", "relevance_label"]
        pd.DataFrame(pairs, columns=columns).to_csv(out / f"{split}.csv", index=False)


def write_encoder(out: Path) -> None:
    """Write the first two layers of the pretrained MiniLM."""
    from transformers import AutoModel, AutoTokenizer

    AutoModel.from_pretrained(MINILM, num_hidden_layers=2).save_pretrained(out)
    AutoTokenizer.from_pretrained(MINILM).save_pretrained(out)
