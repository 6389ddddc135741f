"""Turn two of Debian's dictionaries into token shards with llm.c's header, in the folder `dictionaries`.

apt-get install dict-gcide dict-foldoc
pip install tokenizers
"""

import gzip
import random
from pathlib import Path

import numpy as np
from tokenizers import ByteLevelBPETokenizer

SOURCES = ("/usr/share/dictd/gcide.dict.dz", "/usr/share/dictd/foldoc.dict.dz")
VOCAB_SIZE = 512
PARAGRAPHS_PER_DOCUMENT = 20
SHARDS = 16
"""The first is for validation."""


def read_documents() -> list[str]:
    """Return runs of paragraphs in random order, without the dictionaries' indentation and line breaks."""
    documents = []
    for source in SOURCES:
        text = gzip.decompress(Path(source).read_bytes()).decode(errors="replace")
        paragraphs = [" ".join(paragraph.split()) for paragraph in text.split("\n\n")]
        starts = range(0, len(paragraphs), PARAGRAPHS_PER_DOCUMENT)
        documents += ["\n".join(paragraphs[start : start + PARAGRAPHS_PER_DOCUMENT]) + "\n" for start in starts]
    random.Random(0).shuffle(documents)
    return documents


def write_shard(path: Path, ids: list[int]) -> None:
    """Write a magic number, a version and the number of tokens in a header of 256 integers, and then the tokens."""
    header = np.zeros(256, "<i4")
    header[:3] = 20240520, 1, len(ids)
    path.write_bytes(header.tobytes() + np.array(ids, "<u2").tobytes())


def main() -> None:
    """Train a tokenizer on one training shard's text, and write all shards."""
    documents, folder = read_documents(), Path("dictionaries")
    folder.mkdir(exist_ok=True)
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(documents[1::SHARDS], vocab_size=VOCAB_SIZE, show_progress=False)
    count = 0
    for shard in range(SHARDS):
        ids = [token for encoded in tokenizer.encode_batch(documents[shard::SHARDS]) for token in encoded.ids]
        write_shard(folder / f"text_{'train' if shard else 'val'}_{shard:06d}.bin", ids)
        count += len(ids)
    print(f"{sum(len(document.encode()) for document in documents):,} bytes of text, {count:,} tokens")


if __name__ == "__main__":
    main()
