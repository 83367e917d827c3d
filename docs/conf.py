"""Configuration of Sphinx. `make docs` builds the site from the root of the repository into build/docs."""

from pathlib import Path

import gosgd

project = "gosgd"
release = gosgd.__version__

root_doc = "README"
include_patterns = ["README.md", "CHANGELOG.md", "benchmarks/**README.md", "docs/**.md"]
exclude_patterns = [".*", "build", "data", "gosgd", "runs", "src", "tests"]  # not searched at all
extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx.ext.viewcode",
    "sphinx_argparse_cli",
    "docs.site.api_tables",
    "docs.site.docstrings",
    "docs.site.formulas",
    "docs.site.navigation",
    "docs.site.source_links",
]

# The pages also render on GitHub, so they use its anchors and formulas.
myst_heading_anchors = 4
myst_enable_extensions = ["attrs_inline", "dollarmath"]
smartquotes = False  # it would turn the hyphens of options into dashes
highlight_language = "none"  # blocks without a language are commands, and "text" marks their output

default_role = "literal"  # docstrings mark code with single backticks
autodoc_member_order = "bysource"
autodoc_default_options = {"exclude-members": "Options, model_config, get_extra_state, set_extra_state"}
autodoc_inherit_docstrings = False
autodoc_preserve_defaults = True
autodoc_mock_imports = ["accelerate", "lightning", "pytorch_lightning", "transformers"]  # they are slow to import
napoleon_use_ivar = True
python_maximum_signature_line_length = 90
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"gosgd {release}"
html_math_renderer = "mathml"
html_extra_path = ["site/index.html"]
html_static_path = ["site/style.css"]
html_css_files = ["style.css"]
html_search_scorer = str(Path(__file__).parent / "site/search_scorer.js")
html_copy_source = False
html_show_copyright = False
