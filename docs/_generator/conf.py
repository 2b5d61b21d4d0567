"""The configuration of Sphinx for `make docs`: the site is made of the Markdown pages as they are.

MyST reads CommonMark, as GitHub does, so lists keep their numbers and links keep their anchors. The source folder is
the repository's root. A link that leaves docs/ thus leads to a page, such as the changelog, or downloads its file.
"""

import re
from html import escape
from pathlib import Path
from typing import Final

from docutils import nodes
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "docs"
#: On a phone, a table with three columns or more and a longer row shows each row as a card.
ROW_LETTERS_MAX: Final = 120

project = html_title = "quorumcache"
root_doc = "docs/index"
include_patterns = ["*.md", "docs/**.md"]
exclude_patterns = [path.name for path in ROOT.iterdir() if path.is_dir() and path != DOCS]
extensions = ["myst_parser"]
myst_heading_anchors = 6
highlight_language = "text"
smartquotes = False  # It would turn "--flag" into a dash.
html_theme = "furo"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_extra_path = ["index.html"]
html_theme_options = {"top_of_page_buttons": []}
html_show_copyright = html_use_index = html_show_sourcelink = html_copy_source = False


def parts() -> dict[str, list[Path]]:
    """Return the navigation: the pages in each row of the contents in docs/index.md, by the row's caption.

    Sphinx warns of a page that no row names.
    """
    rows = re.findall(r"(?m)^\| ([^|]+) \| (\[.*) \|$", (DOCS / "index.md").read_text(encoding="utf-8"))
    return {name: [(DOCS / to).resolve() for to in re.findall(r"\]\(([^)#]+)", links)] for name, links in rows}


def _toctree(pages: list[Path], caption: str = "") -> str:
    options = ":hidden:\n" + (f":caption: {caption}\n" if caption else "")
    entries = "".join(f"/{page.relative_to(ROOT).as_posix()}\n" for page in pages)
    return f"\n```{{toctree}}\n{options}\n{entries}```\n" if pages else ""


def add_navigation(app: Sphinx, name: str, source: list[str]) -> None:
    """Append Sphinx's tables of contents to the index and to each README.md, so that no page has to contain one."""
    page = ROOT / f"{name}.md"
    if name == root_doc:
        source[0] += "".join(_toctree(pages, caption) for caption, pages in parts().items())
    elif page.parent == ROOT and name.startswith("README"):
        app.env.metadata[name].update(orphan="", nosearch="")
    elif name == "CONTRIBUTING":
        app.env.metadata[name].update(orphan="")
    elif page.name == "README.md":
        # The internals, the specification and the decisions have their own indexes, outside the manual's navigation.
        app.env.metadata[name].update(orphan="")
        source[0] += _toctree(sorted({*page.parent.glob("*.md")} - {page}))


def name_folders(app: Sphinx, page: nodes.document) -> None:
    """Replace each link to a folder by the folder's name, because the site has no listings of files."""
    for link in list(page.findall(pending_xref)):
        target = ((ROOT / app.env.docname).parent / link["reftarget"]).resolve()
        if link["refdomain"] is None and target.is_dir() and target.is_relative_to(ROOT):
            name, text = f"{target.relative_to(ROOT).as_posix()}/", link.astext()
            before = "" if text.rstrip("/") == name.rstrip("/") else f"{text} in "
            link.replace_self([nodes.Text(before), nodes.literal(text=name), nodes.Text(" of the repository")])


def mark_wide_tables(_: Sphinx, page: nodes.document) -> None:
    """Give each cell of a wide table the name of its column, so that site.css can stack the cells on a phone."""
    for table in page.findall(nodes.table):
        head, *rows = table.findall(nodes.row)
        if len(head) < 3 or all(len(row.astext()) <= ROW_LETTERS_MAX for row in rows):
            continue
        table["classes"].append("wide")
        for row in rows:
            for name, cell in zip(head[1:], row[1:], strict=True):
                cell.insert(0, nodes.raw("", f'<span data-column="{escape(name.astext())}"></span>', format="html"))


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_navigation)
    app.connect("doctree-read", name_folders)
    app.connect("doctree-read", mark_wide_tables)
