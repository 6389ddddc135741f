"""Turn a Google-style docstring into Markdown. Its lists, tables and fences are Markdown already."""

import re
from textwrap import dedent, indent

from website.entries import markdown

_FENCE = re.compile(r"(^ *```.*?^ *```$)", re.MULTILINE | re.DOTALL)
_INDENTED = r"((?:\n*^ {4}.*)+)"
_SECTION = re.compile(rf"^(Args|Attributes|Raises|Returns|Yields|Examples?|References?):\n{_INDENTED}", re.MULTILINE)
_LITERAL_BLOCK = re.compile(rf"::\n{_INDENTED}", re.MULTILINE)
_DOCTEST = re.compile(r"^ *>>> .*(?:\n.+)*", re.MULTILINE)
_LIST_SECTIONS = {"Args": "Arguments", "Attributes": "Attributes", "Raises": "Raises"}


def docstring_to_markdown(text: str) -> str:
    """Return the Markdown of a docstring without indentation."""
    pieces = _FENCE.split(_SECTION.sub(_section, text))
    pieces[::2] = (_fence_code(piece) for piece in pieces[::2])
    return markdown("".join(pieces))


def _section(found: re.Match[str]) -> str:
    title, body = found[1], dedent(found[2]).strip("\n")
    if title not in _LIST_SECTIONS:
        return f"**{title}**\n\n{body}"
    items = []
    for item in re.split(r"\n(?=\S)", body):
        first, _, rest = item.partition("\n")
        name, _, text = first.partition(":")
        items.append(f"- `{name}`:{text}\n{indent(dedent(rest), '  ')}".rstrip())
    return "\n".join([f"**{_LIST_SECTIONS[title]}**", "", *items])


def _fence_code(text: str) -> str:
    def literal_block(found: re.Match[str]) -> str:
        if ">>> " in found[1]:
            return f":\n{found[1]}"
        return f":\n\n```text\n{dedent(found[1]).strip()}\n```"

    text = _LITERAL_BLOCK.sub(literal_block, text)
    return _DOCTEST.sub(lambda found: f"```pycon\n{dedent(found[0])}\n```", text)
