"""The project's Markdown pages, their code blocks, and the markers on those blocks."""

import re
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.token import Token

ROOT = Path(__file__).parents[3]
DOCS = ROOT / "docs"
REFERENCE = DOCS / "reference"
MANUAL = sorted(page for page in (*ROOT.glob("*.md"), *DOCS.rglob("*.md")) if REFERENCE not in page.parents)
"""The handwritten pages of the manual."""
RUNNABLE = [
    page
    for page in MANUAL
    if page in {ROOT / "README.md", DOCS / "index.md", DOCS / "tutorial.md", DOCS / "which-method.md"}
    or page.parent in {DOCS / "guides", DOCS / "concepts"}
]
"""The pages whose code is run."""

_MARKER = re.compile(r"<!-- (needs|tested-by): (\S+) -->")
_FILE_NAME = re.compile(r"# ([\w./-]+\.(?:py|yaml|sh))\s")


@dataclass(frozen=True)
class Block:
    """A code block. ``needs`` and ``tested_by`` come from the comment on the line before it."""

    page: Path
    line: int
    language: str
    code: str
    needs: str | None = None
    tested_by: str | None = None

    @property
    def marked(self) -> bool:
        return bool(self.needs or self.tested_by)

    @property
    def file_name(self) -> str | None:
        """The file that the first line names, as in ``# train.py``."""
        found = _FILE_NAME.match(self.code)
        return found[1] if found else None

    def __str__(self) -> str:
        return f"{self.page.name}:{self.line}"


def page_id(page: Path) -> str:
    """The page's name in test IDs and for its fixture."""
    return page.stem.lower().replace("-", "_")


@cache
def tokens(page: Path) -> list[Token]:
    return MarkdownIt("commonmark").enable("table").parse(page.read_text(encoding="utf-8"))


def blocks(page: Path) -> list[Block]:
    """Fenced and indented blocks, in order. An indented block has no language."""
    found, marker = [], None
    for token in tokens(page):
        if token.type in {"fence", "code_block"}:
            marked = {marker[1].replace("-", "_"): marker[2]} if marker else {}
            found.append(Block(page, token.map[0] + 1, token.info.strip(), token.content, **marked))
        marker = _MARKER.fullmatch(token.content.strip()) if token.type == "html_block" else None
    return found


def code_spans(page: Path) -> list[str]:
    """The text between backticks."""
    return [child.content for token in tokens(page) for child in token.children or () if child.type == "code_inline"]
