"""Sentences that know where they go: into a caption, into the appendix, or to the terminal."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Flag, auto
from typing import TYPE_CHECKING, Final

from structlearn.analysis.paper.private_paths import hide_folders

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

CAPTION_WORDS: Final = 60
LEFT_OUT: Final = "omitted runs"
"""The keyword of all notes on runs that are in no result."""


class Place(Flag):
    """Where a note is read."""

    CAPTION = auto()
    APPENDIX = auto()
    TERMINAL = auto()


@dataclass(frozen=True)
class Note:
    """A sentence and its places.

    Attributes:
        text: The whole sentence. An empty one appears nowhere.
        places: Where it appears.
        brief: What a caption says if it has no room for the text. That may be nothing. With None, the text stays.
        keyword: What a caption says, in a list of caveats, if it has no room for the brief forms either.
    """

    text: str
    places: Place
    brief: str | None = None
    keyword: str = ""

    @property
    def short(self) -> str:
        """The shortest sentence for a caption."""
        return self.text if self.brief is None else self.brief

    @classmethod
    def legend(cls, text: str) -> Note:
        """Say what a table or a figure shows, in its caption."""
        return cls(text, Place.CAPTION)

    @classmethod
    def fact(cls, text: str, brief: str | None = "", keyword: str = "") -> Note:
        """Say how the results came about: in the appendix, and in a caption that has room."""
        return cls(text, Place.CAPTION | Place.APPENDIX, brief, keyword)

    @classmethod
    def caveat(cls, text: str, brief: str | None = None, keyword: str = "") -> Note:
        """Say everywhere what is missing or doubtful."""
        return cls(text, Place.CAPTION | Place.APPENDIX | Place.TERMINAL, brief, keyword)

    @classmethod
    def detail(cls, text: str) -> Note:
        """Say in the appendix what is too technical for a caption."""
        return cls(text, Place.APPENDIX)

    @classmethod
    def advice(cls, text: str) -> Note:
        """Tell the author, and no reader."""
        return cls(text, Place.TERMINAL)


def texts_for(places: Place, notes: Iterable[Note]) -> list[str]:
    """Return the distinct whole sentences that go to any of these places."""
    return list(dict.fromkeys(note.text.strip() for note in notes if note.places & places and note.text))


def essential(notes: Iterable[Note]) -> list[Note]:
    """Return the notes that no caption may omit. Figures repeat only these from the table."""
    return [note for note in notes if Place.CAPTION in note.places and note.brief != ""]


def compose_caption(notes: Iterable[Note]) -> str:
    """Join the notes of a caption in their order, in at most `CAPTION_WORDS` if its legend leaves room for that.

    Each note begins as its brief form. While the caption is too long, caveats shrink to their keywords, the longest
    first. Those without a keyword come last, and are left to the appendix. Any room goes to whole sentences.
    """
    sentences = {note: note.short for note in notes if Place.CAPTION in note.places and note.text}
    caveats = [note for note in sentences if note.keyword or Place.TERMINAL in note.places]
    foldable = sorted(filter(sentences.get, caveats), key=lambda note: (not note.keyword, -len(note.short.split())))
    attempts = []
    for count in range(len(foldable) + 1):
        attempts.append(_join_caption(sentences, foldable[:count]))
        if len(attempts[-1].split()) <= CAPTION_WORDS:
            break
    if len(attempts) > 1:
        return min(attempts, key=lambda text: len(text.split()))
    for note in dict.fromkeys([*caveats, *sentences]):
        if len(_join_caption(sentences | {note: note.text}).split()) <= CAPTION_WORDS:
            sentences[note] = note.text
    return _join_caption(sentences)


def _join_caption(sentences: Mapping[Note, str], folded: Sequence[Note] = ()) -> str:
    texts = [text.strip() for note, text in sentences.items() if text and note not in folded]
    if folded:
        keywords = dict.fromkeys(note.keyword or "see the appendix" for note in folded)
        texts.append(f"Caveats: {'; '.join(keywords)}.")
    return hide_folders(" ".join(dict.fromkeys(texts)))


def full_caption(notes: Iterable[Note]) -> str:
    """Return a caption for the report, which has no appendix and no limit of words."""
    caption = ""
    for text in texts_for(Place.CAPTION | Place.APPENDIX, notes):
        if f" {text}" not in caption:  # one note of a caption may hold several of the appendix
            caption += f" {text}"
    return caption.strip()
