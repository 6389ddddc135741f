"""``structlearn data pack``, ``info`` and ``verify``: pack images into a file, describe them, find damaged ones."""

import json
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Final, TextIO, cast

from structlearn.hpc.config.sections.data_images import NO_COLUMNS, ImageColumns
from structlearn.hpc.data.tables import read_path_table
from structlearn.hpc.runtime.console import (
    SafeOutput,
    format_bytes,
    format_count,
    message_stream,
    print_line,
    redraw_last_line,
)
from structlearn.hpc.runtime.errors import RunError

if TYPE_CHECKING:
    from structlearn.hpc.images.image_source import ImageSource

MAX_LISTED: Final = 5
"""Number of unreadable images that ``pack`` lists; ``verify`` lists all."""
LINE_EVERY_S: Final = 30.0
BAR_EVERY_S: Final = 0.3


def pack_command(
    folder: Path,
    out: Path,
    *,
    imagenet: bool,
    size: int | None,
    quality: int | None,
    as_json: bool,
    columns: ImageColumns = NO_COLUMNS,
) -> int:
    """Pack the images of a folder into one file, or resume an interrupted packing.

    Args:
        folder: the image folder, tar shards, a table of paths, or a packed file whose images are to be made smaller.
        out: the file to write.
        imagenet: whether the folder has the layout in which ImageNet is published.
        size: maximum length of the shorter side in pixels; None keeps the size.
        quality: JPEG quality; None re-encodes only the images that are changed, at quality 90.
        as_json: print one JSON object.
        columns: the columns of a table.

    Returns:
        0, even if unreadable images were skipped.
    """
    source = _open_source(folder, columns, imagenet=imagenet, as_json=as_json)
    from structlearn.hpc.images.packing import Recoding, pack_images

    def report(text: str) -> None:
        print_line(text, message_stream(as_json))

    begun = time.monotonic()
    try:
        with _progress_display("packed", len(source.listing), message_stream(as_json)) as progress:
            result = pack_images(source, out, Recoding(size, quality), on_progress=progress.show, report=report)
    except KeyboardInterrupt:
        report(f"{out}: stopped; run the same command again to resume")
        raise
    if as_json:
        facts = asdict(result) | {"file": str(result.file), "unreadable": _unreadable_as_json(result.unreadable)}
        print_line(json.dumps(facts | _listing_summary(source)), sys.stdout)
        return 0
    if result.found:
        print_line(f"{out}: already exists, packed from these images; to pack them again, remove it", sys.stdout)
        return 0
    took = time.monotonic() - begun
    print_line(f"{out}: {result.images:,} images, {format_bytes(result.bytes)}, in {took:,.0f} s", sys.stdout)
    if result.unreadable:
        print_line(f"skipped, because they cannot be read: {format_count(len(result.unreadable), 'image')}", sys.stdout)
        _print_unreadable(result.unreadable[:MAX_LISTED])
        if len(result.unreadable) > MAX_LISTED:
            print_line(
                f"  and {len(result.unreadable) - MAX_LISTED:,} more; structlearn data verify {folder} lists them all",
                sys.stdout,
            )
    return 0


def info_command(path: Path, *, imagenet: bool, as_json: bool, columns: ImageColumns = NO_COLUMNS) -> int:
    """Describe the images of a data set."""
    source = _open_source(path, columns, imagenet=imagenet, as_json=as_json, summary=False)
    from structlearn.hpc.images.inspection import summarize_images

    found = summarize_images(source)
    if as_json:
        about = {"path": str(path), "fingerprint": source.listing.fingerprint()}
        print_line(json.dumps(about | asdict(found) | _listing_summary(source)), sys.stdout)
        return 0
    least, most = found.in_a_class
    classes = source.listing.classes
    ellipsis = ", ..." if len(classes) > MAX_LISTED else ""
    rows = {
        "images": ", ".join(f"{part} {count:,}" for part, count in found.parts.items()),
        "classes": f"{found.classes:,}: {', '.join(classes[:MAX_LISTED])}{ellipsis}",
        "in a class": f"{least:,} to {most:,} training images",
        "size": f"{'' if found.exact else 'about '}{format_bytes(found.bytes)}",
        "files": ", ".join(f"{kind} {share:.1%}" for kind, share in found.kinds.items()),
        "pixels": _describe_sizes(found.pixels),
        "changed": found.changed,
        "unreadable": f"{found.unreadable:,}; structlearn data verify lists them" if found.unreadable else "",
    }
    print_line(f"{path}", sys.stdout)
    for name, text in rows.items():
        if text:
            print_line(f"  {name:<11}{text}", sys.stdout)
    if found.looked_at < len(source.listing):
        print_line(f"files and pixels are based on {found.looked_at:,} images from across the dataset", sys.stdout)
    return 0


def verify_command(path: Path, *, imagenet: bool, as_json: bool, columns: ImageColumns = NO_COLUMNS) -> int:
    """Decode all images, and list the unreadable ones.

    Returns:
        0, or 1 if any image is unreadable.
    """
    source = _open_source(path, columns, imagenet=imagenet, as_json=as_json)
    from structlearn.hpc.images.inspection import find_unreadable

    count = len(source.listing)
    with _progress_display("verified", count, message_stream(as_json)) as progress:
        found = find_unreadable(source, progress.show)
    if as_json:
        facts = {"path": str(path), "images": count, "unreadable": _unreadable_as_json(found)}
        print_line(json.dumps(facts | _listing_summary(source)), sys.stdout)
    else:
        _print_unreadable(found)
        good = "all can be read" if not found else f"{len(found):,} cannot be read"
        print_line(f"{path}: {count:,} images, {good}", sys.stdout)
    return 1 if found else 0


def _open_source(
    path: Path, columns: ImageColumns, *, imagenet: bool, as_json: bool, summary: bool = True
) -> "ImageSource":
    try:
        from structlearn.hpc.images.open_dataset import describe_listing, open_images

        source = open_images(path, imagenet=imagenet, columns=columns, read_table=read_path_table)
    except ModuleNotFoundError as error:
        raise RunError(f"data: {error.name} is not installed; pip install 'structlearn[train]'") from None
    if summary:
        print_line(f"{path}: {describe_listing(source.listing)}", sys.stderr)
    for note in source.listing.notes:
        print_line(note, message_stream(as_json))
    return source


def _listing_summary(source: "ImageSource") -> dict[str, object]:
    """Return the classes, the sizes of the splits, and the counts of skipped files by extension."""
    listing = source.listing
    parts = {part: len(indices) for part, indices in listing.parts.items()}
    return {"names": listing.classes, "parts": parts, "skipped": listing.skipped}


def _describe_sizes(sizes: Mapping[str, tuple[int, int]]) -> str:
    """Describe the distribution of image sizes, ordered by the shorter side."""
    words = {name: f"{shorter:,} x {longer:,}" for name, (shorter, longer) in sizes.items()}
    if len(set(words.values())) == 1:
        return f"{words['median']} each"
    return (
        f"{words['median']} median, the middle half {words['quarter']} to {words['three_quarters']}, "
        f"all {words['least']} to {words['most']}"
    )


def _print_unreadable(images: Sequence[tuple[str, str]]) -> None:
    for where, reason in images:
        print_line(f"  {where}: {reason}", sys.stdout)


def _unreadable_as_json(images: Sequence[tuple[str, str]]) -> list[dict[str, str]]:
    return [{"image": where, "reason": reason} for where, reason in images]


# --- progress ------------------------------------------------------------------------------------------


class _LineProgress:
    """Reports progress as occasional lines, for log files."""

    def __init__(self, what: str, total: int, out: TextIO | None) -> None:
        self._what, self._total, self._out = what, total, out
        self._begun = time.monotonic()
        self._next, self._first = self._begun + LINE_EVERY_S, -1

    def show(self, done: int, size: int = 0) -> None:
        """Print a line if one is due."""
        if self._first < 0:
            self._first = done - 1
        now = time.monotonic()
        if now >= self._next:
            rate = (done - self._first) / (now - self._begun)
            written = f"  {format_bytes(size)}" if size else ""
            left = (self._total - done) / rate
            print_line(
                f"{self._what} {done:,} of {self._total:,}{written}  {rate:,.0f} images/s  {left:,.0f} s left",
                self._out,
            )
            self._next = now + LINE_EVERY_S


class _BarProgress:
    """Reports progress as a bar, for terminals."""

    def __init__(self, what: str, total: int, out: TextIO) -> None:
        from rich.console import Console
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

        console = Console(file=cast("TextIO", SafeOutput(out)), force_terminal=True)
        columns = (TextColumn("{task.description}"), BarColumn(bar_width=None), MofNCompleteColumn())
        more = (TextColumn("{task.fields[size]}"), TimeRemainingColumn())
        self._bar = Progress(*columns, *more, console=console, transient=True, auto_refresh=False)
        self._what, self._total = what, total
        with redraw_last_line(console.file):
            self._bar.start()
        self._next = 0.0

    def show(self, done: int, size: int = 0) -> None:
        """Redraw the bar if a redraw is due."""
        if not self._bar.tasks:  # work done before a resume must not affect the time estimate
            self._bar.add_task(self._what, total=self._total, completed=done - 1, size="")
        if time.monotonic() >= self._next:
            self._bar.update(self._bar.tasks[0].id, completed=done, size=format_bytes(size) if size else "")
            with redraw_last_line(self._bar.console.file):
                self._bar.refresh()
            self._next = time.monotonic() + BAR_EVERY_S

    def close(self) -> None:
        """Remove the bar."""
        with redraw_last_line(self._bar.console.file):
            self._bar.stop()


@contextmanager
def _progress_display(what: str, total: int, out: TextIO | None) -> Iterator[_LineProgress | _BarProgress]:
    """Show progress on `out`: a bar on a terminal, otherwise lines."""
    if out is None or not out.isatty():
        yield _LineProgress(what, total, out)
        return
    bar = _BarProgress(what, total, out)
    try:
        yield bar
    finally:
        bar.close()
