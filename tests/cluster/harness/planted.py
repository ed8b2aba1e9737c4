"""Search files and texts for a planted secret, also as hex, UTF-16 and Base64.

    secret = new_secret()
    ...
    assert files_with(secret, cluster.folder) == []
    assert not contains(str(error), secret)

Compressed data hides a secret from this search, so a test needs a control: the same steps without encryption.
"""

from __future__ import annotations

import base64
import secrets
from pathlib import Path


def new_secret(label="planted"):
    return f"{label}-{secrets.token_hex(12)}"


def spellings(secret):
    """The forms in which a text or bytes may be stored. In Base64 they depend on the position, modulo 3."""
    raw = secret.encode() if isinstance(secret, str) else secret
    forms = {raw, raw.hex().encode(), raw.hex().upper().encode()}
    if isinstance(secret, str):
        forms.add(secret.encode("utf-16-le")[:-1])
    for shift in range(3):
        whole = raw[shift : shift + (len(raw) - shift) // 3 * 3]
        forms |= {base64.b64encode(whole), base64.urlsafe_b64encode(whole)}
    return forms


def contains(data, secret):
    raw = data.encode(errors="replace") if isinstance(data, str) else data
    return any(form in raw for form in spellings(secret))


def contents(*places: Path):
    """The bytes of these files, and of all files below these folders, by path."""
    found = {}
    for place in places:
        assert place.exists(), f"{place} does not exist"
        for path in sorted(place.rglob("*")) if place.is_dir() else [place]:
            try:
                if path.is_file():
                    found[path] = path.read_bytes()
            except FileNotFoundError:  # a running node has removed it
                continue
    return found


def files_with(secret, *places: Path):
    """The files that have the secret in their content or name."""
    return [path for path, data in contents(*places).items() if contains(data, secret) or contains(path.name, secret)]
