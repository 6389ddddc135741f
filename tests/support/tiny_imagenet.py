"""Tiny ImageNet's layout with a few files, which are no real images."""

from pathlib import Path

IDS = ("n00000001", "n00000002", "n00000003")
VALIDATION = {"val_0.JPEG": IDS[2], "val_1.JPEG": IDS[0], "val_10.JPEG": IDS[1], "val_2.JPEG": IDS[2]}


def write_files(root: Path, *names: str) -> None:
    """Write files that begin like a JPEG."""
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(b"\xff\xd8\xff\xe0")


def write_tiny_imagenet(root: Path) -> Path:
    """Write the folder as its archive unpacks, and return it."""
    write_files(root, *(f"train/{name}/images/{name}_0.JPEG" for name in IDS), "test/images/test_0.JPEG")
    write_files(root, *(f"val/images/{name}" for name in VALIDATION))
    rows = (f"{name}\t{label}\t0\t32\t44\t62\n" for name, label in VALIDATION.items())
    (root / "val/val_annotations.txt").write_text("".join(rows))
    (root / "wnids.txt").write_text("".join(f"{name}\n" for name in IDS))
    (root / "words.txt").write_text("".join(f"{name}\ta thing\n" for name in IDS))
    return root
