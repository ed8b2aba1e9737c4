"""Builds the manual as a site in build/site. `make docs` runs this in an environment that has Zensical.

The pages are written for GitHub, so they are copied and adapted first. Their headings get GitHub's anchors. A file that
a page links to outside docs/ becomes a page below `repository/`, so the site needs no address of the repository.

For coding assistants, the site also has each page as Markdown, and an index of them in `llms.txt`.

The build fails if a link or an anchor leads nowhere, if a page is missing from the navigation, or if a page of the
finished site would load something from another host.
"""

from __future__ import annotations

import html
import os
import posixpath
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from scripts.markdown_text import Anchors, one_line

ROOT: Final = Path(__file__).resolve().parent.parent
SETTINGS: Final = ROOT / "scripts" / "site"
OUTSIDE: Final = "repository"
"""The folder of the site that has the files from outside docs/."""
SKILL_PAGE: Final = f"{OUTSIDE}/client/tallystick/agents/skills/tallystick/SKILL.md"
"""The skill's name in the site, which has it because docs/install.md links to it."""

_PICTURES: Final = frozenset({".png", ".svg", ".jpg", ".gif"})
_LANGUAGES: Final = {".py": "python", ".yml": "yaml", ".service": "ini", ".mjs": "js", ".txt": "text", "": "text"}
_NOT_SEARCHED: Final = "---\nsearch:\n  exclude: true\n---\n"
_FENCED: Final = re.compile(r"(^ *```.*?^ *```$)", re.MULTILINE | re.DOTALL)
_CODE_OR_TARGET: Final = re.compile(r"`[^`]+`|(?<=\]\()(?P<target>[^)\s]+)(?=\))")
_ITEM: Final = re.compile(r"([-*]|\d+\.) ")
_PAGE: Final = re.compile(r" (\S+\.md)$", re.MULTILINE)
_ADDRESS: Final = re.compile(r"""<(\w+)\s[^<>]*?\b(?:href|src)=["']([^"']*)""")


class Pages:
    """Copies the pages of `root`/docs into a folder, with all files of the repository that they lead to."""

    def __init__(self, root: Path, folder: Path) -> None:
        self.problems: list[str] = []
        self._root, self._docs, self._folder = root, root / "docs", folder
        self._waiting: list[Path] = []
        self._seen: set[Path] = set()

    def write(self, navigation: list[str]) -> None:
        """Write all pages, and note the problems of the links and of the navigation."""
        for path in sorted(self._docs.rglob("*.md")):
            if self._add(path) not in navigation:
                self.problems.append(f"{path.relative_to(self._root)} is not in scripts/site/mkdocs.yml")
        for name in navigation:
            path = self._root / name.removeprefix(f"{OUTSIDE}/") if name.startswith(OUTSIDE) else self._docs / name
            if path.is_file():
                self._add(path)
            else:
                self.problems.append(f"scripts/site/mkdocs.yml names {name}, which does not exist")
        while self._waiting:
            self._write(self._waiting.pop())

    def _add(self, path: Path) -> str:
        """Make a file or a folder part of the site, and return its name there."""
        if (path / "README.md").is_file():
            path /= "README.md"
        if path not in self._seen:
            self._seen.add(path)
            self._waiting.append(path)
        return self._name(path)

    def _name(self, path: Path) -> str:
        is_inside = path.is_relative_to(self._docs)
        name = path.relative_to(self._docs) if is_inside else OUTSIDE / path.relative_to(self._root)
        suffix = "/index.md" if path.is_dir() else "" if path.suffix in {".md", *_PICTURES} else ".md"
        return name.as_posix().replace("/.", "/") + suffix  # Zensical and many servers leave hidden folders out.

    def _write(self, path: Path) -> None:
        target = self._folder / self._name(path)
        target.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix in _PICTURES:
            shutil.copyfile(path, target)
            return
        title = f"{_NOT_SEARCHED}# `{path.relative_to(self._root).as_posix()}`\n\n"
        if path.is_dir():
            text = title + self._adapt(_listing(path), path)
        elif path.suffix == ".md":
            text = path.read_text(encoding="utf-8")
            if path.parent.parent == self._root / "examples":
                text += f"\n## Source files\n\n{_listing(path.parent)}"
            text = self._adapt(text, path)
        else:
            language = _LANGUAGES.get(path.suffix, path.suffix[1:])
            text = f"{title}``````{language}\n{path.read_text(encoding='utf-8').rstrip()}\n``````\n"
        target.write_text(text, encoding="utf-8")

    def _adapt(self, text: str, path: Path) -> str:
        def retarget(match: re.Match[str]) -> str:
            return self._target(match["target"], path) if match["target"] else match[0]

        pieces = _FENCED.split(re.sub(r"\A<!--.*?-->\s*", "", text))
        anchors = Anchors()
        for index, piece in enumerate(pieces):
            if index % 2 == 0:
                pieces[index] = "\n".join(_lines(_CODE_OR_TARGET.sub(retarget, piece), anchors))
            elif piece.startswith("```mermaid"):
                self.problems.append(f"{path.relative_to(self._root)}: Mermaid needs another host; use an SVG file")
            else:
                piece = re.sub(r"\A( *```\w+) file=(\S+)", r'\1 title="\2"', piece)
                pieces[index] = f"\n{piece}\n"
        return "".join(pieces)

    def _target(self, target: str, page: Path) -> str:
        """Return a link's target as the site needs it."""
        if urlsplit(target).scheme or target.startswith("#"):
            return target
        name, mark, place = target.partition("#")
        path = Path(os.path.normpath((page if page.is_dir() else page.parent) / unquote(name)))
        if not (path.exists() and path.is_relative_to(self._root)):
            self.problems.append(f"{page.relative_to(self._root)} links to {target}, which does not exist")
            return target
        return posixpath.relpath(self._add(path), posixpath.dirname(self._name(page)) or ".") + mark + place


def _listing(folder: Path) -> str:
    """Return a list of links to the source files in a folder and below it."""
    names = sorted(path.relative_to(folder) for path in folder.rglob("*.*") if path.is_file())
    skipped = re.compile(r"(^|/)(\.|__|node_modules/|agents/|README\.md$)")
    return "".join(f"- [`{name}`]({name})\n" for name in map(Path.as_posix, names) if not skipped.search(name))


def _lines(text: str, anchors: Anchors) -> Iterator[str]:
    """Yield the lines with GitHub's anchors, and with the blank lines that GitHub doesn't need before a block."""
    kind = ""
    for line in text.split("\n"):
        before = kind
        if heading := re.fullmatch(r"#+ +(.+)", line):
            yield f"\n{line} {{#{anchors.add(heading[1])}}}\n"
            kind = ""
            continue
        if not line:
            kind = ""
        elif line.startswith("|"):
            kind = "table"
        elif _ITEM.match(line) or before == "list":
            kind = "list"
        else:
            kind = "text"
        yield f"\n{line}" if before and kind and kind != before else line


def navigation(settings: str) -> list[str]:
    """Return the pages that the navigation of mkdocs.yml names."""
    return _PAGE.findall(settings.partition("\nnav:\n")[2])


def llms_text(settings: str, folder: Path) -> str:
    """Return the index of the prepared pages in `folder`, in the format of llmstxt.org and the navigation's order."""
    values = dict(re.findall(r"^(site_\w+): (.+)$", settings, re.MULTILINE))
    lines = [
        f"# {values['site_name']}\n",
        f"> {values['site_description']}\n",
        f"Read [the skill]({SKILL_PAGE}) before you write code. It has the rules, a template and the core calls.",
    ]
    for line in settings.partition("\nnav:\n")[2].splitlines():
        if section := re.fullmatch(r"  - (.+):", line):
            lines.append(f"\n## {section[1]}\n")
        elif page := _PAGE.search(line):
            lines.append(_entry(page[1], (folder / page[1]).read_text(encoding="utf-8")))
    return "\n".join(lines) + "\n"


def _entry(name: str, text: str) -> str:
    """Return a page's line of the index, with its first two sentences, or its headings if it has no introduction."""
    text = re.sub(r"\[([^\]]+)\]\([^)]+\)| \{#[^}]*\}|\*\*", r"\1", _FENCED.sub("", text))
    title, first, *_ = [*map(one_line, re.split(r"\n{2,}", text.strip())), ""]
    if first.startswith(("#", "|", "- ")):
        note = "; ".join(re.findall(r"^## (.+)$", text, re.MULTILINE))
    else:
        note = " ".join(re.split(r"(?<=[.?]) ", first)[:2])
    return f"- [{title.removeprefix('# ')}]({name}): {note}".rstrip(": ")


def problems_of_site(site: Path) -> Iterator[str]:
    """Yield the links of a built site that lead nowhere, and all that its pages would load from other hosts."""
    texts = {path: path.read_text(encoding="utf-8") for path in sorted(site.rglob("*.html"))}
    ids = {path: {html.unescape(each) for each in re.findall(r'\bid="([^"]*)"', text)} for path, text in texts.items()}
    for path, text in texts.items():
        for tag, address in sorted(set(_ADDRESS.findall(text))):
            url = urlsplit(html.unescape(address))
            if url.scheme or url.netloc:
                if tag != "a" and url.scheme != "data":
                    yield f"{path.relative_to(site)} loads {address} from another host"
            elif path.name != "404.html":  # Its links depend on where the site is served.
                target = Path(os.path.normpath(path.parent / unquote(url.path))) if url.path else path
                is_there = target in texts or target.exists()
                if not is_there or (url.fragment and unquote(url.fragment) not in ids.get(target, ())):
                    yield f"{path.relative_to(site)} links to {address}, which does not exist"


def main() -> int:
    """Build the site, print its problems, and return 1 if it has any."""
    source, site = ROOT / "build" / "site-source", ROOT / "build" / "site"
    for folder in (source, site):
        shutil.rmtree(folder, ignore_errors=True)
    pages = Pages(ROOT, source / "docs")
    settings = (SETTINGS / "mkdocs.yml").read_text(encoding="utf-8")
    pages.write(navigation(settings))
    shutil.copy(SETTINGS / "mkdocs.yml", source)
    shutil.copy(SETTINGS / "site.css", source / "docs")
    built = subprocess.run([sys.executable, "-m", "zensical", "build", "--strict"], cwd=source, check=False)
    problems = pages.problems
    if (source / "site").is_dir():
        (source / "site").rename(site)
        problems += problems_of_site(site)
    if problems or built.returncode:
        print(*problems, "The site has problems.", sep="\n", file=sys.stderr)
        return 1
    shutil.copytree(source / "docs", site, dirs_exist_ok=True)
    (site / "llms.txt").write_text(llms_text(settings, site), encoding="utf-8")
    print("The site is in build/site. To read it: python3 -m http.server --bind 127.0.0.1 --directory build/site")
    return 0


if __name__ == "__main__":
    sys.exit(main())
