"""Turns docstrings in Google's style into Markdown."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from scripts.markdown_text import one_line

WIDTH: Final = 120

Link = Callable[[str], str]
"""Returns the address of the entry for a name, or nothing if the name has none."""

_HEADING: Final = r"(?:Args|Attributes|Example|Returns|Yields|Raises(?:, [^:\n]+)?):"
_ITEM: Final = re.compile(r"(\*{0,2}[\w.]+(?:, \*{0,2}[\w.]+)*): (.*)", re.DOTALL)
_CODE: Final = re.compile(r"(`[^`]+`)")
_GLUE: Final = "\0"
"""Stands for a space at which a line must not be broken."""


@dataclass(frozen=True, slots=True)
class Part:
    """A paragraph, which has no heading, or a section such as `Args`."""

    heading: str
    text: str

    def items(self) -> Iterator[tuple[list[str], str]]:
        """Yield the entries of a section: the names before the colon, and the description."""
        for entry in re.split(r"\n(?=\S)", self.text):
            match = _ITEM.fullmatch(entry)
            yield (match[1].split(", "), one_line(match[2])) if match else ([], one_line(entry))


def parse(docstring: str) -> list[Part]:
    """Split a docstring without indentation into its parts."""
    parts = []
    for chunk in re.split(rf"\n\n+(?=\S)|\n(?={_HEADING}\n)", docstring.strip()):
        first, _, rest = chunk.partition("\n")
        if re.fullmatch(_HEADING, first):
            parts.append(Part(first[:-1], textwrap.dedent(rest).strip("\n")))
        elif chunk:
            parts.append(Part("", chunk))
    return parts


def markdown(part: Part, link: Link) -> str:
    """Return a part of a docstring as Markdown."""
    if part.heading == "Example":
        return f"**Example:**\n\n{code_block(part.text)}"
    if part.heading in ("Returns", "Yields"):
        return wrap(f"**{part.heading}:** {sentence(inline(part.text, link))}")
    if part.heading:
        title = "Parameters" if part.heading == "Args" else part.heading
        is_errors = title.startswith("Raises")
        items = (_item(names, text, link, links_names=is_errors) for names, text in part.items())
        return f"**{title}:**\n\n" + "\n".join(items)
    first, *items = re.split(r"(?:^|\n)- ", part.text)
    listed = "\n".join(wrap(f"- {inline(item, link)}", "  ") for item in items)
    return "\n\n".join(filter(None, (wrap(inline(first, link)), listed)))


def code_block(text: str) -> str:
    """Return a fenced block. The tests run the `python` blocks of a page, but only compile those marked `py`."""
    return f"```{'pycon' if text.startswith('>>>') else 'py'}\n{text}\n```"


def inline(text: str, link: Link) -> str:
    """Return text on one line, with links on the names in backticks, and with Markdown's own characters escaped."""
    pieces = _CODE.split(one_line(text))
    for index, piece in enumerate(pieces):
        if index % 2 == 0:
            pieces[index] = re.sub(r"[\\*\[\]]", r"\\\g<0>", piece).replace("<", "&lt;")
        elif address := link(piece.strip("`")):
            pieces[index] = f"[{piece}]({address})"
    return "".join(pieces)


def sentence(text: str) -> str:
    """Return the text with a capital letter at its start, unless it begins with a name from the code."""
    return text[0].upper() + text[1:] if re.match(r"[a-z]+(?:[ ,.;:'-]|$)", text) else text


def wrap(text: str, indent: str = "") -> str:
    """Break a paragraph into lines, but not inside code or a link, or before a word that would begin a list."""
    glued = re.sub(r"`[^`]+`|\[[^\]]+\]\(", lambda code: code[0].replace(" ", _GLUE), text)
    glued = re.sub(r" (?=[-+>#=]|\d+[.)])", _GLUE, glued)
    lines = textwrap.wrap(glued, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
    return "\n".join(lines).replace(_GLUE, " ")


def _item(names: list[str], text: str, link: Link, *, links_names: bool) -> str:
    label = ", ".join(inline(f"`{name}`", link) if links_names else f"`{name}`" for name in names)
    return wrap(f"- {label}{': ' if names else ''}{sentence(inline(text, link))}", "  ")
