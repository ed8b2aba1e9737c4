"""How the pages are prepared for the site, and what fails its build. `make docs` builds the real one."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from scripts import build_site


def _write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def _prepare(root: Path, files: dict[str, str], navigation: list[str]) -> list[str]:
    _write(root, files)
    pages = build_site.Pages(root, root / "out")
    pages.write(navigation)
    return pages.problems


def test_files_outside_the_docs_become_pages(tmp_path: Path) -> None:
    files = {
        "docs/guides/a.md": "[`log`](../../CHANGELOG.md#new), [files](../../deploy/) and `[no](link.md)`\n",
        "CHANGELOG.md": "[back](docs/guides/a.md)\n",
        "deploy/rules.yml": "groups: []\n",
    }
    assert _prepare(tmp_path, files, ["guides/a.md"]) == []
    out = tmp_path / "out"
    assert (out / "guides/a.md").read_text() == (
        "[`log`](../repository/CHANGELOG.md#new), [files](../repository/deploy/index.md) and `[no](link.md)`\n"
    )
    assert (out / "repository/CHANGELOG.md").read_text() == "[back](../guides/a.md)\n"
    assert "(rules.yml.md)" in (out / "repository/deploy/index.md").read_text()
    assert "yaml\ngroups: []\n" in (out / "repository/deploy/rules.yml.md").read_text()


def test_pages_are_shown_as_on_github(tmp_path: Path) -> None:
    text = "# What's `kill -9`?\n## Again\n## Again\nText:\n- item\n```python file=a.py\n# comment\n```\n"
    assert _prepare(tmp_path, {"docs/a.md": text}, ["a.md"]) == []
    prepared = (tmp_path / "out/a.md").read_text()
    for part in ("{#whats-kill--9}", "{#again}", "{#again-1}", "Text:\n\n- item", 'python title="a.py"\n# comment\n'):
        assert part in prepared


def test_problems_of_pages_are_found(tmp_path: Path) -> None:
    assert _prepare(tmp_path, {"docs/a.md": "[b](b.md)\n```mermaid\n```\n"}, ["c.md"]) == [
        "docs/a.md is not in scripts/site/mkdocs.yml",
        "scripts/site/mkdocs.yml names c.md, which does not exist",
        "docs/a.md links to b.md, which does not exist",
        "docs/a.md: Mermaid needs another host; use an SVG file",
    ]


def test_problems_of_the_built_site_are_found(tmp_path: Path) -> None:
    good = '<h1 id="top"><a href="#top"><a href="b.html#there"><a href="https://example.org">'
    bad = '<a href="b.html#gone"><img alt="" src="c.png"><script src="https://example.org/a.js">'
    _write(tmp_path, {"a.html": good + bad, "b.html": '<h2 id="there">'})
    assert list(build_site.problems_of_site(tmp_path)) == [
        "a.html links to b.html#gone, which does not exist",
        "a.html links to c.png, which does not exist",
        "a.html loads https://example.org/a.js from another host",
    ]


def test_llms_txt_describes_the_pages_in_the_order_of_the_navigation(tmp_path: Path) -> None:
    files = {
        "docs/a.md": "<!-- Generated. -->\n# A\n\nA **step** is [stored](b.md).\nIs it? Yes.\n\nMore.\n",
        "docs/b.md": "# B\n\n## One\n\n```python\n## comment\n```\n\n## Two\n",
        "docs/c.md": "# C\n",
    }
    nav = "  - Start:\n      - b.md\n      - Inner:\n          - Title: a.md\n  - Rest:\n      - c.md\n"
    settings = f"site_name: Name\nsite_description: What it is\nnav:\n{nav}"
    assert _prepare(tmp_path, files, build_site.navigation(settings)) == []
    head, *sections = build_site.llms_text(settings, tmp_path / "out").split("\n## ")
    assert head.startswith("# Name\n\n> What it is\n\n")
    assert sections == [
        "Start\n\n- [B](b.md): One; Two\n- [A](a.md): A step is stored. Is it?\n",
        "Rest\n\n- [C](c.md)\n",
    ]


@pytest.mark.slow
def test_the_links_of_the_real_llms_txt_lead_to_pages(tmp_path: Path) -> None:
    settings = (build_site.SETTINGS / "mkdocs.yml").read_text(encoding="utf-8")
    names = build_site.navigation(settings)
    build_site.Pages(build_site.ROOT, tmp_path).write(names)
    targets = re.findall(r"\]\(([^)]+)\)", build_site.llms_text(settings, tmp_path))
    assert targets == [build_site.SKILL_PAGE, *names]
    assert (tmp_path / build_site.SKILL_PAGE).is_file()
