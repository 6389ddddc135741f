"""What the documents say is so: links, paths and the version. tests/docs runs their code."""

import os
import re
import subprocess
import tomllib
from collections import Counter
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pytest
import yaml
from doc_pages import MANUAL, tokens

import structlearn

ROOT = Path(__file__).parents[2]
PAGES = sorted(
    path
    for path in ROOT.rglob("*.md")
    if not any(part.startswith(".") or part in {"runs", "build", "shared"} for part in path.relative_to(ROOT).parts)
)

FENCE = re.compile(r"^```(\w*)[^\n]*\n(.*?)^```", re.MULTILINE | re.DOTALL)
SPAN = re.compile(r"`([^`]+)`")


def name(value: Any) -> str | None:
    return value.relative_to(ROOT).as_posix() if isinstance(value, Path) else None


def prose(path: Path) -> str:
    return FENCE.sub("", path.read_text(encoding="utf-8"))


@cache
def anchors(page: Path) -> set[str]:
    """The anchors of a page's headings, as GitHub makes them: small letters, hyphens for blanks, repeats numbered."""
    found, repeats = set(), Counter[str]()
    for opening, content in pairwise(tokens(page)):
        if opening.type == "heading_open":
            title = "".join(child.content for child in content.children if child.type in {"text", "code_inline"})
            anchor = re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")
            found.add(f"{anchor}-{repeats[anchor]}" if repeats[anchor] else anchor)
            repeats[anchor] += 1
    return found


def links(page: Path) -> Iterator[str]:
    """The targets of all links and images, also in HTML."""
    for block in tokens(page):
        for token in (block, *(block.children or ())):
            yield from (unquote(token.attrs[key]) for key in ("href", "src") if key in token.attrs)
            if token.type in {"html_block", "html_inline"}:
                yield from re.findall(r'(?:href|src)="([^"]+)"', token.content)


@cache
def paths_in_a_clone() -> set[Path]:
    """Files and their folders. What git ignores is not among them, nor is a path through a symbolic link."""
    if not (ROOT / ".git").exists():
        return {ROOT, *ROOT.rglob("*")}
    line = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    files = [ROOT / file for file in subprocess.check_output(line, cwd=ROOT, text=True).split("\0")]
    return {path for file in files if file.exists() for path in (file, *file.parents) if path.is_relative_to(ROOT)}


# --- links ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_relative_links_lead_somewhere(page: Path) -> None:
    for link in links(page):
        target, _, anchor = link.partition("#")
        if re.match(r"[a-z]+:", target):
            continue
        file = Path(os.path.normpath(page.parent / target)) if target else page
        assert file in paths_in_a_clone(), f"{link}: a clone has no {file}"
        assert not anchor or anchor in anchors(file), f"{link}: {file.name} has no such heading"


@pytest.mark.parametrize("page", [page for page in MANUAL if page.name != "CHANGELOG.md"], ids=name)
def test_source_paths_exist(page: Path) -> None:
    ours = re.compile(r"(structlearn|hpc|jobs|analysis|tests|benchmarks|experiments|examples)/[a-z_0-9/]*(\.py|/)")
    paths = [span for span in SPAN.findall(prose(page)) if ours.fullmatch(span)]
    assert not [path for path in paths if not (ROOT / path).exists()]


# --- the manual ----------------------------------------------------------------------------------------


def test_pages_that_the_code_names_exist() -> None:
    for folder in ("structlearn", "hpc", "jobs", "analysis", "examples"):
        for file in (path for path in (ROOT / folder).rglob("*") if path.suffix in {".py", ".yaml", ".html"}):
            for page in re.findall(r"\bdocs/[\w/-]+\.md", file.read_text(encoding="utf-8")):
                assert (ROOT / page).exists(), f"{name(file)} names {page}"


def test_the_architecture_maps_every_folder_once() -> None:
    packages = [file.parent for top in ("structlearn", "hpc", "jobs") for file in (ROOT / top).glob("*/__init__.py")]
    cells = re.findall(r"(?m)\| (?:yes|no) \|(.*)\|$", prose(ROOT / "ARCHITECTURE.md"))
    mapped = re.findall(r"`(\w+/\w+)/`", "".join(cells))
    assert sorted(mapped) == sorted(name(folder) for folder in packages if not folder.is_symlink())


# --- one version ---------------------------------------------------------------------------------------


def test_all_files_give_one_version() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    citation = yaml.safe_load((ROOT / "CITATION.cff").read_text(encoding="utf-8"))
    assert project["version"] == structlearn.__version__ == citation["version"]
    assert project["license"] == citation["license"]
    changes = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    assert re.findall(r"^## (\d\S*)", changes, re.MULTILINE)[0] == project["version"]


def test_citation_has_what_its_format_requires() -> None:
    citation = yaml.safe_load((ROOT / "CITATION.cff").read_text(encoding="utf-8"))
    assert citation["cff-version"] == "1.2.0"
    assert citation["title"]
    assert citation["message"]
    assert all("name" in author or "family-names" in author for author in citation["authors"])


def test_no_page_has_the_markers_of_a_merge_conflict() -> None:
    assert [page.name for page in PAGES if re.search(r"^(<{7}|>{7}) ", page.read_text(), re.MULTILINE)] == []
