"""The site's builder, on a tiny repository. ``make docs`` builds the real site."""

import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from doc_pages import DOCS

BUILD = """
from pathlib import Path
from website.__main__ import build_html
from website.entries import Entry
from website.sources import Sources

entry = Entry("data.size", "integer", "At most <b>, or use --all.")
generated = {"keys.md": f"# Keys\\n\\n## Data\\n\\n{entry.as_directive()}"}
raise SystemExit(build_html(Sources(Path.cwd(), generated, {"Pages": ("keys",)}), Path("build")))
"""


@pytest.fixture
def build(tmp_path: Path, cold: dict[str, str]) -> Callable[[str], subprocess.CompletedProcess[str]]:
    files = {
        "docs/keys.md": "# A stub\n",
        "examples/loop.py": "print('a loop')\n",
        "experiments/speed/README.md": "# Speed\n\n## Result\n\n[table](table.md), [raw](raw.csv)\n",
        "experiments/speed/table.md": "| a |\n|---|\n| 1 |\n",
        "experiments/speed/raw.csv": "a\n1\n",
    }

    def run(index: str) -> subprocess.CompletedProcess[str]:
        for name, text in (files | {"docs/index.md": f"# Home\n\n{index}\n"}).items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        env = cold | {"PYTHONPATH": f"{DOCS}/_tools:{cold['PYTHONPATH']}"}
        line = [sys.executable, "-c", BUILD]
        return subprocess.run(line, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)

    return run


def test_links_out_of_docs_and_formulas_work_in_the_site(build: Callable, tmp_path: Path) -> None:
    links = "[a](../experiments/speed/README.md#result) [b](../examples/) [c](keys.md#data) [d](#keys/key-data.size)"
    formulas = "$x_i$, but $HOME or $USER\n\n```math\n\\frac{a}{b}\n```"
    done = build(f"{links}\n\n{formulas}\n\n<!-- needs: gpu -->\n```bash\nnvidia-smi\n```")
    assert done.returncode == 0, done.stderr
    site = tmp_path / "build" / "html"
    for page in site.rglob("*.html"):
        text = page.read_text()
        assert not re.search(r'(src=|<link [^>]*href=)"(https?:)?//', text), "the site must work offline"
        for target in re.findall(r'(?:href|src)="([^":#?]+)[#?"]', text):
            assert (page.parent / target).exists(), f"{page.name}: {target}"
    for expected in ("This needs a GPU", "<msub>", "<mfrac>", "$HOME or $USER", 'href="keys.html#key-data.size"'):
        assert expected in (site / "index.html").read_text()
    assert "a loop" in (site / "examples" / "loop.py.html").read_text()
    assert "<table" in (site / "experiments" / "speed" / "table.html").read_text()
    assert [path.name for path in site.rglob("*.csv")] == ["raw.csv"]
    keys = (site / "keys.html").read_text()
    assert 'id="key-data.size"' in keys
    assert "At most &lt;b&gt;" in keys
    assert "data.size" in (site / "searchindex.js").read_text()


def test_a_broken_link_or_anchor_fails_the_build(build: Callable) -> None:
    broken = ("nowhere.md", "keys.md#no-heading", "#not-here", "../examples/absent.py")
    done = build(" ".join(f"[a]({target})" for target in broken) + " ![a](lost.png)")
    assert done.returncode != 0
    assert not [word for word in ("nowhere", "no-heading", "not-here", "absent", "lost") if word not in done.stderr]


def test_the_address_of_an_object_fails_the_build(build: Callable) -> None:
    done = build(f"`{object()}`")
    assert done.returncode != 0
    assert "object at 0x" in done.stderr
