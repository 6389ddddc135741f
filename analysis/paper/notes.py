"""Sentences that know where they go: into a caption, into the appendix, or to the terminal."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Flag, auto
from typing import TYPE_CHECKING, Final

from structlearn.analysis.paper.private_paths import hide_folders

if TYPE_CHECKING:
    from collections.abc import Iterable

CAPTION_WORDS: Final = 60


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
    """

    text: str
    places: Place
    brief: str | None = None

    @classmethod
    def legend(cls, text: str) -> Note:
        """Say what a table or a figure shows, in its caption."""
        return cls(text, Place.CAPTION)

    @classmethod
    def fact(cls, text: str, brief: str | None = "") -> Note:
        """Say how the results came about: in the appendix, and in a caption that has room."""
        return cls(text, Place.CAPTION | Place.APPENDIX, brief)

    @classmethod
    def caveat(cls, text: str, brief: str | None = None) -> Note:
        """Say everywhere what is missing or doubtful."""
        return cls(text, Place.CAPTION | Place.APPENDIX | Place.TERMINAL, brief)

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
    """Join the notes of a caption in their order. It exceeds `CAPTION_WORDS` only if their brief forms do."""
    shown = [note for note in notes if Place.CAPTION in note.places and note.text]
    sentences = {note: note.text if note.brief is None else note.brief for note in shown}
    room = CAPTION_WORDS - sum(len(sentence.split()) for sentence in sentences.values())
    caveats_first = sorted(sentences, key=lambda note: Place.TERMINAL not in note.places)
    for note in caveats_first:
        added = len(note.text.split()) - len(sentences[note].split())
        if added <= room:
            sentences[note] = note.text
            room -= added
    return hide_folders(" ".join(sentence.strip() for sentence in dict.fromkeys(sentences.values()) if sentence))


def full_caption(notes: Iterable[Note]) -> str:
    """Return a caption for the report, which has no appendix and no limit of words."""
    return " ".join(texts_for(Place.CAPTION | Place.APPENDIX, notes))
