"""An entry of the reference, for a configuration key or a command's option: its Markdown and its Sphinx directive."""

import re
from dataclasses import dataclass
from textwrap import indent
from typing import Any, ClassVar

from docutils import nodes
from docutils.parsers.rst import directives
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.directives import ObjectDescription

_CODE = re.compile(r"(```.*?```|``.*?``|`.*?`)", re.DOTALL)
_FLAG = re.compile(r"(?<![\w|-])--[A-Za-z][\w.-]*\w(?: [A-Z]+\b)?")
ROLE = re.compile(r":(?:class|func|meth|mod|attr|data):`~?([^`]+)`")


def markdown(text: str) -> str:
    """Return a docstring as Markdown. Outside code, ``<`` stays text, and ``--flag`` becomes code."""
    pieces = _CODE.split(ROLE.sub(r"`\1`", text))
    pieces[::2] = (_FLAG.sub(r"`\g<0>`", each).replace("<", r"\<") for each in pieces[::2])
    return "".join(pieces)


def heading_anchor(title: str) -> str:
    """Return the anchor by which Markdown links to a heading."""
    return re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")


def numbered_anchor(anchor: str, number: int) -> str:
    """Return the anchor of one of several entries with the same name. They are numbered from the second on."""
    return anchor if number == 1 else f"{anchor}-{number}"


def entry_label(page: str, anchor: str) -> str:
    """Return the label by which any page of the site links to an entry: ``[text](#label)``."""
    return f"{page}/{anchor}".lower()


@dataclass(frozen=True)
class Entry:
    """A key or an option.

    Attributes:
        name: the key, or the option's spellings.
        details: Markdown for its type and default.
        text: its docstring or help.
        owner: the command that has the option.
    """

    name: str
    details: str
    text: str
    owner: str = ""

    def render(self, *, for_site: bool) -> str:
        """Return it for the site, or for the committed page."""
        return self.as_directive() if for_site else self.as_list_item()

    def as_list_item(self) -> str:
        """Return it as plain Markdown."""
        details = f" ({self.details})" if self.details else ""
        return f"- **`{self.name}`**{details}\n\n{indent(markdown(self.text), '  ')}".rstrip()

    def as_directive(self) -> str:
        """Return it as MyST, for the site."""
        options = f"---\ndetails: {self.details!r}\nowner: {self.owner!r}\n---"
        return f"`````{{entry}} {self.name}\n{options}\n{markdown(self.text)}\n`````"


class EntryDirective(ObjectDescription[str]):
    """Shows an entry with a permalink, and makes the search list it before the pages that only mention it."""

    option_spec: ClassVar[dict[str, Any]] = {"details": directives.unchanged, "owner": directives.unchanged}

    def handle_signature(self, sig: str, signode: addnodes.desc_signature) -> str:
        """Fill the entry's first line, and return its name in the search."""
        details, _ = self.parse_inline(self.options["details"], lineno=self.lineno)
        signode += [addnodes.desc_name(sig, sig), nodes.inline("", "", *details, classes=["details"])]
        return f"{self.options['owner']} {sig.rpartition(', ')[2]}".strip()

    def add_target_and_index(self, name: str, sig: str, signode: addnodes.desc_signature) -> None:
        """Give the entry an anchor and a label. The search lists only the first entry of a name."""
        base = re.sub(r"[ -]+", "-", name) if self.options["owner"] else f"key-{name}"
        anchors = (numbered_anchor(base, number) for number in range(1, 100))
        anchor = next(each for each in anchors if each not in self.state.document.ids)
        signode["ids"].append(anchor)
        self.state.document.note_explicit_target(signode)
        domain = self.env.domains.standard_domain
        domain.anonlabels[entry_label(self.env.docname, anchor)] = self.env.docname, anchor
        kind = "cmdoption" if self.options["owner"] else "confval"
        if (kind, name) not in domain.objects:
            domain.note_object(kind, name, anchor, location=signode)


def setup(app: Sphinx) -> dict[str, bool]:
    """Register the directive ``entry``."""
    app.add_directive("entry", EntryDirective)
    return {"parallel_read_safe": True}
