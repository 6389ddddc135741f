"""Write token ids as litdata, Megatron and datatrove do."""

import json
import struct
from pathlib import Path

import numpy as np


def write_litdata(folder: Path, documents: list[np.ndarray]) -> Path:
    """Write int32 documents as one chunk of litdata's TokensLoader, with its index."""
    folder.mkdir(parents=True, exist_ok=True)
    offsets = 4 * (len(documents) + 2) + np.cumsum([0, *(each.nbytes for each in documents)])
    path = folder / "chunk-0-0.bin"
    path.write_bytes(np.array([len(documents), *offsets], "<u4").tobytes() + np.concatenate(documents).tobytes())
    config = {"compression": None, "data_format": ["no_header_tensor:16"], "item_loader": "TokensLoader"}
    chunks = [{"chunk_size": len(documents), "filename": path.name}]
    (folder / "index.json").write_text(json.dumps({"chunks": chunks, "config": config}))
    return path


def write_megatron(path: Path, documents: list[np.ndarray]) -> None:
    """Write a .bin file, and its .idx file."""
    np.concatenate(documents).tofile(path)
    code, count = {"uint16": 8, "int32": 4}[documents[0].dtype.name], len(documents)
    lengths = np.array([len(each) for each in documents], "<i4")
    offsets = np.cumsum([0, *(each.nbytes for each in documents[:-1])], dtype="<i8")
    tables = lengths.tobytes() + offsets.tobytes() + np.arange(count + 1, dtype="<i8").tobytes()
    path.with_suffix(".idx").write_bytes(b"MMIDIDX\0\0" + struct.pack("<QBQQ", 1, code, count, count + 1) + tables)


def write_datatrove(path: Path, documents: list[np.ndarray]) -> None:
    """Write a .ds file, its index and its metadata."""
    ids = np.concatenate(documents)
    ids.tofile(path)
    np.cumsum([len(each) for each in documents], dtype="<u8").tofile(f"{path}.index")
    Path(f"{path}.metadata").write_text(f"gpt2|{ids.itemsize}\n{len(ids)}\n{len(ids)} T")
