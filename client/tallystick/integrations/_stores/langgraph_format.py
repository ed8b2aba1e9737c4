"""The parts of a thread's stored form that the saver and the reader of conversations share. It needs no LangGraph."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any, Final

ZLIB_DICTIONARY: Final = (
    b"msgpack\0\x87\xa1v\x04\xa2ts\xd9 20+00:00\xa2id\xd9$\xaechannel_values\x80\xb0channel_versions\xadversions_seen"
    b"\xa9__input__\x80\xb0updated_channels\xa8messagesbranch:to:\xa9__start__\xd9)000000000000000000000000000000"
)
"""The dictionary with which checkpoints are compressed. It is part of the stored format."""


def used_by(child: Mapping[str, Any], groups: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return those groups of writes of a checkpoint that a child was made from; all, if it does not say."""
    if "run" not in child:
        return groups
    saw = set(child.get("saw", ()))
    return [group for group in groups if group.get("run") == child["run"] or (saw and group_key(group) in saw)]


def group_key(group: Mapping[str, Any]) -> str:
    """Return the key by which a checkpoint names a group of writes."""
    text = f"{group.get('run', '')} {min(group['indexes'][0], 0)} {group['task']}"
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:12]
