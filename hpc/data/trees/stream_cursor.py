"""Reading a training stream by position.

A stream with ``state_dict`` and ``load_state_dict`` gets a *bookmark* now and then: its state, and a hash of the
samples that followed. A resume loads the state and compares those samples, and replays the stream if they differ.
That is because a state may be wrong: that of Hugging Face lacks the shuffle buffer, and follows the newest iterator.
"""

import copy
import json
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from torch import Tensor

from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.data.trees.stream import CHUNK, RESTART_ADVICE, StreamPass, StreamSamples, StreamStart
from structlearn.hpc.data.trees.tree_hash import hash_tree
from structlearn.hpc.runtime.errors import RunError
from structlearn.torch_utils.seeding import make_generator
from structlearn.torch_utils.state_tree import flatten_state, unflatten_state

MAX_SKIPPED_SAMPLES: Final = 100_000
"""Held-out samples in a row after which a stream is taken to have no others."""
SHUFFLED_SAMPLES: Final = 1000
"""Samples that are shuffled at once in a stream with a fixed epoch; Hugging Face's buffer has as many."""
BOOKMARK_SAMPLES: Final = 1000
"""Training samples between two bookmarks; more if the stream's state is large."""
_CHEAP_STATE_BYTES: Final = 100_000


@dataclass(frozen=True, eq=False)
class Bookmark:
    """A position from which a stream can continue by its state. A checkpoint holds these fields.

    Attributes:
        number: the number of the pass.
        pass_start: the position of its first sample.
        position: where the state was taken.
        skeleton: the state of the `StreamPass` as JSON, without its tensors.
        tensors: those tensors.
        end: the position of the next bookmark.
        digest: a hash of the samples up to there.
    """

    number: int
    pass_start: int
    position: int
    skeleton: str
    tensors: dict[str, Tensor]
    end: int
    digest: int = 0


class PassStart(NamedTuple):
    """The number of a pass, and the position of its first sample. The latest bookmark may come with them."""

    number: int = 0
    position: int = 0
    bookmark: Bookmark | None = None


class StreamCursor:
    """Reads training samples by position, in a reader thread. Going back means loading a bookmark, or replaying a pass.

    Args:
        samples: the training samples.
        notify: gets a warning if the stream has a state that cannot be used; None: no bookmarks are made.
    """

    def __init__(self, samples: StreamSamples, notify: Callable[[str], None] | None = None) -> None:
        self._samples, self._skipped = samples, 0
        self._notify = notify if hasattr(samples.stream.dataset, "load_state_dict") else None
        self._go_to(PassStart())
        if samples.stream.start.state is None:  # a wrong state could not be undone
            self._give_up_bookmarks("fails before the first sample is read")

    def read(self, position: int, count: int, known: PassStart) -> tuple[list[Any], PassStart]:
        """Return the samples from a position on, and the pass of the last one.

        Args:
            position: the position of the first sample.
            count: number of samples.
            known: a pass whose start is known; it saves replaying the earlier ones.
        """
        nearest = known if self._samples.repeatable and known.position <= position else PassStart()
        bookmark = known.bookmark
        if self._notify and bookmark and bookmark.end <= position and not bookmark.end <= self._position <= position:
            self._load_bookmark(bookmark)
        elif self._position > position:
            self._go_to(nearest)
        if self._position < nearest.position and self._bookmark is None:
            self._go_to(nearest)
        self._skip_to(position)
        samples: list[Any] = []
        while len(samples) < count:
            samples += self._take(count - len(samples))
        return samples, self._start._replace(bookmark=self._bookmark)

    def _go_to(self, start: PassStart) -> None:
        self._pass: StreamPass | None = None
        self._start, self._position = start, start.position
        self._waiting: list[Any] = []
        self._bookmark: Bookmark | None = None
        self._unfinished: Bookmark | None = None
        self._due, self._digest = (start.position // BOOKMARK_SAMPLES + 1) * BOOKMARK_SAMPLES, 0

    def _skip_to(self, position: int) -> None:
        while self._position < position:
            self._take(min(CHUNK, position - self._position))

    def _make_bookmark(self, opened: StreamPass) -> None:
        """Finish the last bookmark, and begin the next one."""
        if self._unfinished is not None:
            self._bookmark = replace(self._unfinished, end=self._position, digest=self._digest)
        try:
            skeleton, tensors = flatten_state(opened.state_dict())
        except Exception as error:  # noqa: BLE001 - training needs no state
            self._give_up_bookmarks(f"cannot be saved ({describe_user_error(error)})")
            return
        text, tensors = json.dumps(skeleton), copy.deepcopy(tensors)
        size = len(text) + sum(tensor.nbytes for tensor in tensors.values()) // 100
        self._due, self._digest = self._position + BOOKMARK_SAMPLES * (1 + size // _CHEAP_STATE_BYTES), 0
        self._unfinished = Bookmark(self._start.number, self._start.position, self._position, text, tensors, self._due)

    def _load_bookmark(self, bookmark: Bookmark) -> None:
        """Go to the end of a bookmark, or else to position 0."""
        stream = self._samples.stream
        before = StreamStart(stream.dataset)
        stream.start.is_needed = self._samples.repeatable
        self._go_to(PassStart(bookmark.number, bookmark.pass_start))
        self._pass = StreamPass(stream, bookmark.number)
        self._position, self._due = bookmark.position, bookmark.end
        try:
            self._pass.load_state_dict(unflatten_state(json.loads(bookmark.skeleton), copy.deepcopy(bookmark.tensors)))
            self._skip_to(bookmark.end)
        except RunError as error:
            self._give_up_bookmarks(f"cannot be loaded ({error})")
        else:
            if self._digest == bookmark.digest:
                self._bookmark = bookmark
                return
            self._give_up_bookmarks("does not give the same samples again, perhaps because it lacks a shuffle buffer")
        if not stream.start.is_needed:
            before.restore(stream.dataset)
        self._go_to(PassStart())

    def _give_up_bookmarks(self, reason: str) -> None:
        if self._notify is not None:
            self._notify(f"data: the stream's state_dict {reason}; a resume reads the stream again up to its position")
        self._notify = self._bookmark = None

    def _take(self, count: int) -> list[Any]:
        """Return at most `count` samples. The later passes of a stream with a fixed epoch are shuffled in blocks."""
        stream, number = self._samples.stream, self._start.number
        if self._notify and self._pass and not self._waiting and self._position >= self._due:
            self._make_bookmark(self._pass)
        if self._position < self._due:  # so that bookmarks depend on neither batch size nor rank
            count = min(count, self._due - self._position)
        if not self._waiting and stream.fixed_epoch is not None and number > 0:
            block = self._read_block(SHUFFLED_SAMPLES)
            order = make_generator(stream.batcher.seed, "order", number, self._position).permutation(len(block))
            self._waiting = [block[index] for index in order]
        elif not self._waiting:
            self._waiting = self._read_block(count)
        samples, self._waiting = self._waiting[:count], self._waiting[count:]
        self._position += len(samples)
        return samples

    def _read_block(self, count: int) -> list[Any]:
        """Read at most `count` samples. At the end of a pass there are none, and the next pass begins."""
        source = self._samples
        self._pass = self._pass or StreamPass(source.stream, self._start.number)
        first, done = self._pass.count, self._position - self._start.position
        read = self._pass.take(count if source.limit is None else min(count, source.limit - done))
        samples = [sample for index, sample in enumerate(read, first) if index not in source.held_indices]
        if source.held_keys or source.skipped_keys or self._notify:
            samples = list(filter(self._admit, samples))
        self._skipped = 0 if samples else self._skipped + len(read)
        if not (read or done) or self._skipped > MAX_SKIPPED_SAMPLES:
            raise RunError(
                f"{source.batcher.name}: pass {self._start.number} of the stream has no more samples to train on; "
                f"{RESTART_ADVICE}"
            )
        if not read:
            self._pass, self._start = None, PassStart(self._start.number + 1, self._position)
        return samples

    def _admit(self, sample: Any) -> bool:
        """Return whether a sample equals none that is held out. If so, add it to the bookmark's hash."""
        key = hash_tree(sample)
        if key in self._samples.held_keys or key in self._samples.skipped_keys:
            return False
        self._digest = zlib.crc32(key.to_bytes(8), self._digest)
        return True
