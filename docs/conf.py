"""Sphinx's settings. `make docs` builds build/docs; warnings are errors."""

import sys
from pathlib import Path

sys.path[:0] = [str(Path(__file__).parent), str(Path(__file__).parents[1])]

import hpcai  # noqa: E402

project = "hpcai"
author = "the hpcai contributors"
copyright = "the hpcai contributors; Apache-2.0"
version = release = hpcai.__version__

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx_copybutton", "extension", "ranking"]
myst_heading_anchors = 4
# linked.py chooses the files, and wraps those with any other suffix in Markdown.
source_suffix = {".md": "markdown", "": "markdown"}
include_patterns = ["**.md"]

nitpicky = True
# What other projects document, aliases, and the inner names that signatures show.
nitpick_ignore_regex = [
    ("py:.*", r"(?!hpcai\.).*"),
    ("py:.*", r"hpcai\..*\.[A-Z]"),
    ("py:.*", r"hpcai\.(common|ops|parallel|checkpoint|train\.options|nn\.split)\..*"),
    ("py:.*", r"hpcai\.comm\.(base|transport|executors)\..*"),
    ("py:class", r"hpcai\.comm\.watchdog\.background\.Deferred"),
    ("py:class", r"hpcai\.data\.(language\.text\.Tokens|source\.SampleSource)"),
    ("py:class", r"hpcai\.data\.loading\.loader\.LoaderState"),
    ("py:class", r"hpcai\.tools\.registry\.(history\.HistoryEntry|reproducing\.Reproduced)"),
    ("py:class", r"hpcai\.(nn\.transformer\.Transformer|run\.tracked\.declarations\.Declared)"),
    ("py:class", r"hpcai\.reduce\.reducers\.combine\.ErrorFeedbackState"),
]

autodoc_typehints_format = "short"
autodoc_class_signature = "mixed"
autodoc_preserve_defaults = True
python_maximum_signature_line_length = 100
toc_object_entries_show_parents = "hide"

smartquotes = False

html_theme = "pydata_sphinx_theme"
html_title = f"hpcai {release}"
html_static_path = ["_static"]
html_css_files = ["hpcai.css"]
html_copy_source = False
templates_path = ["_templates"]
html_sidebars = {"**": ["manual-navigation"]}
html_theme_options = {
    "logo": {"text": "hpcai"},
    "navbar_center": [],
    "navbar_end": ["theme-switcher"],
    "secondary_sidebar_items": ["page-toc"],
    "footer_start": ["copyright"],
    "footer_end": [],
    "show_prev_next": False,
    "navigation_with_keys": False,
    "show_toc_level": 2,
}
