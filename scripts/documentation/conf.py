"""The configuration of Sphinx."""

from pathlib import Path

from storage_model.process.version import VERSION

project = "pairvol"
release = VERSION.partition("+")[0]
root_doc = "README"
extensions = ["myst_parser", "sphinx.ext.autodoc", "scripts.documentation.extension"]
exclude_patterns = ["downloads"]

myst_heading_anchors = 6  # the anchors that a git host generates
smartquotes = False  # it would turn the -- of an option into a dash
highlight_language = "text"
suppress_warnings = ["misc.highlighting_failure"]  # an example may be abridged with an ellipsis

add_module_names = False
toc_object_entries_show_parents = "hide"
python_maximum_signature_line_length = 100
python_use_unqualified_type_names = True
autodoc_default_options = {"members": True, "undoc-members": True, "show-inheritance": True}
autodoc_preserve_defaults = True

html_theme = "furo"
html_title = f"pairvol {release}"
html_static_path = ["site.css"]
html_css_files = ["site.css"]
html_search_scorer = str(Path(__file__).with_name("search_scorer.js"))
html_copy_source = False
html_show_copyright = False
