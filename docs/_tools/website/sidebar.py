"""Compute the sidebar less often. For each page, Sphinx copies all pages' headings, which took most of the build."""

from typing import Any

from sphinx.application import Sphinx


def setup(app: Sphinx) -> dict[str, bool]:
    """Limit the sidebar to two levels, and share it among the pages that are not in it."""
    shared: dict[tuple[str, int], str] = {}

    def replace_toctree(app: Sphinx, page: str, _template: str, context: dict[str, Any], _doctree: object) -> None:
        toctree = context["toctree"]

        def sidebar(**options: Any) -> str:
            options["maxdepth"] = 2
            if "orphan" not in app.env.metadata.get(page, {}):
                return toctree(**options)
            location = page.partition("/")[0], page.count("/")  # this decides the relative links
            if location not in shared:
                shared[location] = toctree(**options)
            return shared[location]

        context["toctree"] = sidebar

    app.connect("html-page-context", replace_toctree, priority=400)  # before the theme calls it
    return {"parallel_read_safe": True}
