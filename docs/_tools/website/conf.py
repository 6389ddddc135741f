"""Sphinx's settings. The site loads nothing from other hosts."""

from pathlib import Path

from structlearn import __version__

project = html_title = "structlearn"
release = __version__
extensions = ["myst_parser", "sphinx_copybutton", "website.entries", "website.formulas", "website.sidebar"]

myst_enable_extensions = ["colon_fence", "dollarmath", "html_image"]
myst_fence_as_directive = ["math"]
myst_dmath_allow_space = myst_dmath_allow_digits = False  # so that "$HOME or $USER" stays text
myst_heading_anchors = 4
smartquotes = False  # it would turn --flag into a dash
highlight_language = "text"

html_math_renderer = "mathml"
html_theme = "furo"
html_theme_options = {"top_of_page_buttons": []}
html_static_path = ["static"]
html_css_files = ["structlearn.css"]
html_search_scorer = str(Path(__file__).with_name("search_scorer.js"))
html_copy_source = html_show_copyright = html_show_sphinx = html_use_index = html_domain_indices = False
copybutton_exclude = ".linenos, .gp, .go"  # prompts and output
