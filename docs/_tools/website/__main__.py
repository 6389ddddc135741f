"""Build the site in ``build/docs/html``. Any warning is an error, such as a broken link or anchor."""

import re
import shutil
import sys
from pathlib import Path

from sphinx.cmd.build import build_main

from website.redirects import MOVED, SPLIT, split_anchors, write_redirects
from website.reference import generate_pages
from website.sources import NAVIGATION, Sources

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
ADDRESS = re.compile(r"\S+ at 0x[0-9a-f]{6,}")


def build_html(sources: Sources, folder: Path) -> int:
    """Run Sphinx in an emptied folder, and return its exit code. An incremental build would not repeat warnings."""
    shutil.rmtree(folder, ignore_errors=True)
    sources.write(folder / "source")
    options = ["--quiet", "--fail-on-warning", "--conf-dir", HERE, "--doctree-dir", folder / "doctrees"]
    code = build_main([str(each) for each in (*options, folder / "source", folder / "html")])
    for page in sorted((folder / "html").rglob("*.html")):
        if found := ADDRESS.search(re.sub(r"<[^>]*>", "", page.read_text(encoding="utf-8"))):
            print(f"{page}: shows an object's address in place of its documentation: {found[0]}", file=sys.stderr)
            code = code or 1
    return code


def main() -> int:
    """Collect the pages, with a newly generated reference, and build them."""
    folder = ROOT / "build" / "docs"
    code = build_html(Sources(ROOT, generate_pages(for_site=True), NAVIGATION), folder)
    if code == 0:
        site = folder / "html"
        for problem in write_redirects(site, MOVED | {page: split_anchors(site, page) for page in SPLIT}):
            print(problem, file=sys.stderr)
            code = 1
    print("the site has errors" if code else "open build/docs/html/index.html")
    return code


if __name__ == "__main__":
    sys.exit(main())
