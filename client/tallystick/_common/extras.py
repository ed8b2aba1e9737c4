"""The advice for an extra that is not installed. Nodes use it too."""

from __future__ import annotations

import re
import shlex


def install_advice(extra: str) -> str:
    """Return how to install an extra, as a clause that begins with "run".

    Tallystick is on no registry, so the first command names the packages of the extra. It works whether Tallystick came
    from a wheel, a git URL or a clone.
    """
    from importlib import metadata  # takes a while, and is needed only here

    try:
        requirements = metadata.requires("tallystick") or []
    except metadata.PackageNotFoundError:
        requirements = []
    marker = re.compile(rf"\s*extra == ['\"]{re.escape(extra)}['\"]")
    split = (each.partition(";") for each in requirements)
    packages = [package.strip() for package, _, condition in split if marker.fullmatch(condition)]
    in_clone = f"`pip install '.[{extra}]'` in a clone of Tallystick"
    return f"run `pip install {shlex.join(packages)}`, or {in_clone}" if packages else f"run {in_clone}"
