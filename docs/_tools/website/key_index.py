"""The index of all configuration keys, by the last word of each, which is what a reader sees in a file."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import PurePosixPath

from website.entries import Entry, entry_label, heading_anchor, numbered_anchor


@dataclass(frozen=True)
class Place:
    """Where a key is described. Plain Markdown can link only to the heading above it, and the site to its entry."""

    title: str
    heading_link: str
    entry_link: str


@dataclass(frozen=True)
class IndexLine:
    """A word, and the places of each key that ends in it."""

    word: str
    keys: Mapping[str, Sequence[Place]]

    def render(self, *, for_site: bool) -> str:
        """Return it as an item of a list."""
        shown = []
        for key, places in self.keys.items():
            links = [place.entry_link if for_site else place.heading_link for place in places]
            text = f"[`{key}`]({links[0]})"
            if len(places) > 1:
                further = (f"[{place.title}]({link})" for place, link in zip(places[1:], links[1:], strict=True))
                text += f" (also under {', '.join(further)})"
            shown.append(text)
        return f"- **`{self.word}`**: {', '.join(shown)}"


def index_page(pages: Mapping[str, Sequence[str | Entry]]) -> Iterator[str | IndexLine]:
    """Yield the index of some pages, for a page in the same folder."""
    words: dict[str, dict[str, list[Place]]] = defaultdict(lambda: defaultdict(list))
    for path, parts in pages.items():
        for key, place in _places(PurePosixPath(path), parts):
            words[key.rpartition(".")[2]][key].append(place)
    yield "# Index of keys"
    yield "Keys are sorted by their last word, so `optimizer.lr` is under `lr`. `N` stands for an item of a list."
    for letter, group in groupby(sorted(words), key=lambda word: word[0]):
        yield f"## {letter.upper()}"
        yield from (IndexLine(word, words[word]) for word in group)


def _places(page: PurePosixPath, parts: Sequence[str | Entry]) -> Iterator[tuple[str, Place]]:
    title, link = page.stem, page.name
    repeats = Counter[str]()
    for part in parts:
        if isinstance(part, Entry):
            repeats[part.name] += 1
            label = entry_label(str(page.with_suffix("")), numbered_anchor(f"key-{part.name}", repeats[part.name]))
            yield part.name, Place(title, link, f"#{label}")
        elif part.startswith("# `"):  # a section is a key, too
            yield page.stem, Place(title, link, link)
        elif part.startswith("## "):
            link = f"{page.name}#{heading_anchor(part.removeprefix('## '))}"
            choices = part.partition(": ")[2]
            title = choices.partition(",")[0] or page.stem
