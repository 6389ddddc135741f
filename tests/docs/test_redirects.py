"""Old addresses of the site lead to the new ones. ``make docs`` checks that the real targets exist."""

import json
import re
import subprocess
from importlib import import_module

import pytest
from doc_pages import DOCS

PAGES = {
    "guides/new.html": ["kept", "renamed"],
    "all.html": ["syntax"],
    "all/run.html": ["key-run_dir"],
    "all/script.html": ["key-run_dir"],
}


@pytest.fixture
def redirects(tmp_path, monkeypatch):
    for name, anchors in PAGES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("<head></head>" + "".join(f'<section id="{anchor}">' for anchor in anchors))
    monkeypatch.syspath_prepend(DOCS / "_tools")
    return import_module("website.redirects")


def follow(site, address):
    """Return where the page's script sends a browser; empty if it stays."""
    page, sign, anchor = address.partition("#")
    (script,) = re.findall(r"(?s)<script>(.*)</script>", (site / page).read_text())
    browser = f"location = {{hash: {json.dumps(sign + anchor)}, replace: console.log}}; addEventListener = () => {{}};"
    return subprocess.check_output(["node", "-e", browser + script], text=True, timeout=60).strip()


@pytest.mark.needs("node")
def test_old_pages_and_anchors_are_forwarded(redirects, tmp_path):
    moved = {
        "guides/old.html": {"": "guides/new.html", "rules": "all.html#syntax"},
        "part.html": {"": "guides/new.html#renamed"},
        "all.html": redirects.split_anchors(tmp_path, "all.html"),
    }
    assert redirects.write_redirects(tmp_path, moved) == []
    expected = {
        "guides/old.html": "new.html",
        "guides/old.html#kept": "new.html#kept",
        "guides/old.html#rules": "../all.html#syntax",
        "part.html#title": "guides/new.html#renamed",
        "all.html#syntax": "",
        "all.html#key-run_dir": "all/run.html#key-run_dir",
        "all.html#key-run_dir-2": "all/script.html#key-run_dir",
    }
    assert {address: follow(tmp_path, address) for address in expected} == expected


@pytest.mark.parametrize("targets", [{"old": "absent.html"}, {"old": "all.html#absent"}, {"kept": "all.html"}])
def test_a_redirect_that_leads_nowhere_or_hides_a_section_is_reported(redirects, tmp_path, targets):
    assert len(redirects.write_redirects(tmp_path, {"guides/new.html": targets})) == 1
