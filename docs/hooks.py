"""Adapt the repository's Markdown files to the site. ``mkdocs.yml`` names these hooks."""

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

# A picture in the stored results, by its path in the repository. The site has it one level lower.
STORED_FIGURE = re.compile(r"\]\(((?:\.\./)*)\.\./(results/[^)]+\.(?:svg|png))\)")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the changelog and the stored pictures that pages show, which are outside ``docs``."""
    root = Path(config.docs_dir).parent
    pages = "".join(page.content_string for page in files.documentation_pages())
    for path in sorted({path for _, path in STORED_FIGURE.findall(pages)}):
        files.append(File.generated(config, path, abs_src_path=str(root / path)))
    text = (root / "CHANGELOG.md").read_text(encoding="utf-8")
    files.append(File.generated(config, "changelog.md", content=text.replace("](docs/", "](")))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    return STORED_FIGURE.sub(r"](\1\2)", markdown)


def on_page_content(html: str, **_: object) -> str:
    """GitHub needs a backslash before a pipe in a table's code. MkDocs would show it."""
    return re.sub(r"<td>.*?</td>", lambda cell: cell[0].replace("\\|", "|"), html)
