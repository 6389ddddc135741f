"""Sentences that know where they go: into a caption, into the appendix, or to the terminal."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import Flag, auto
from typing import Final

from structlearn.analysis.paper.private_paths import hide_folders

_MAX_DOUBTS: Final = 2  # in a caption


class Place(Flag):
    """Where a note is read."""

    CAPTION = auto()
    APPENDIX = auto()
    TERMINAL = auto()


@dataclass(frozen=True)
class Note:
    """A sentence and its places.

    Attributes:
        text: The sentence. An empty one appears nowhere.
        places: Where it appears.
        is_warning: Whether it can change a conclusion.
        doubt: What a caption says of it, unless two other doubts come first. It has no keys and no lists.
        is_in_methods: Whether the appendix has the fact under "Methods", and so does not need the sentence.
    """

    text: str
    places: Place
    is_warning: bool = False
    doubt: str = ""
    is_in_methods: bool = False

    @classmethod
    def legend(cls, text: str) -> Note:
        """Say in a caption what the numbers are, which seeds they have, or what a mark means."""
        return cls(text, Place.CAPTION)

    @classmethod
    def caveat(cls, text: str, doubt: str = "") -> Note:
        """Warn the author of what can change a conclusion, and tell the reader in the appendix."""
        return cls(text, Place.APPENDIX | Place.TERMINAL, is_warning=True, doubt=doubt)

    @classmethod
    def remark(cls, text: str) -> Note:
        """Tell the author, and the reader in the appendix, of something that favors no row."""
        return cls(text, Place.APPENDIX | Place.TERMINAL)

    @classmethod
    def detail(cls, text: str) -> Note:
        """Say in the appendix how the results came about."""
        return cls(text, Place.APPENDIX)

    @classmethod
    def method_detail(cls, text: str) -> Note:
        """Give a detail of the methods where nothing describes them, as in the report or beside a single table."""
        return cls(text, Place.APPENDIX, is_in_methods=True)

    @classmethod
    def advice(cls, text: str, *, is_warning: bool = False) -> Note:
        """Tell the author, and no reader."""
        return cls(text, Place.TERMINAL, is_warning)


def texts_for(places: Place, notes: Iterable[Note]) -> list[str]:
    """Return the distinct sentences that go to any of these places, the warnings first."""
    ordered = sorted(notes, key=lambda note: not note.is_warning)
    return list(dict.fromkeys(note.text.strip() for note in ordered if note.places & places and note.text))


def split_warnings(notes: Sequence[Note]) -> tuple[list[str], list[str]]:
    """Return the author's warnings, and the other sentences for the author. A warning on any table is one."""
    warnings = texts_for(Place.TERMINAL, [note for note in notes if note.is_warning])
    return warnings, texts_for(Place.TERMINAL, notes)[len(warnings) :]


def essential(notes: Iterable[Note]) -> list[Note]:
    """Return what a caption takes from some notes, for a further table or figure of the same runs."""
    return [
        replace(note, places=note.places & Place.CAPTION)
        for note in notes
        if Place.CAPTION in note.places or note.doubt
    ]


def compose_caption(notes: Sequence[Note], further: str = "The appendix lists further limitations.") -> str:
    """Return a caption: the legend, the first two doubts, and the sentence `further` if there are more."""
    doubts = list(dict.fromkeys(note.doubt for note in notes if note.doubt))
    if len(doubts) > _MAX_DOUBTS:
        doubts[_MAX_DOUBTS:] = [further]
    return hide_folders(" ".join([*texts_for(Place.CAPTION, notes), *doubts]).strip())
