"""Settings as people write them."""

from __future__ import annotations

from pathlib import Path

import pytest

from tallystick_node.config.loading import load
from tallystick_node.config.parsers import read_archives, read_identities, read_members, read_origins
from tallystick_node.config.values import Member


@pytest.mark.parametrize("between", [" ", ",", ", ", " , ", "\n", ",\r\n  "])
def test_lists_take_spaces_or_commas(between: str) -> None:
    members = read_members(f"a=x:1,x:2{between}b=y:1, y:2{between}")
    assert members == (Member("a", "x:1", "x:2"), Member("b", "y:1", "y:2"))
    assert read_origins(f" http://x{between}https://y:8") == ("http://x", "https://y:8")
    assert [each.location for each in read_archives(f"a=/x,y{between}b=/z")] == [Path("/x,y"), Path("/z")]


@pytest.mark.parametrize(
    ("written", "sent"),
    [
        ("HTTPS://App.Example:443/", "https://app.example"),
        ("http://app.example:80", "http://app.example"),
        ("http://app.example:443", "http://app.example:443"),
        ("http://[0:0::1]:3000", "http://[::1]:3000"),
        ("https://Straße.example", "https://xn--strae-oqa.example"),
    ],
)
def test_origins_are_kept_as_browsers_send_them(written: str, sent: str) -> None:
    assert read_origins(written) == (sent,)


def test_hosts_and_words_are_the_same_in_any_case() -> None:
    flags = {"node_id": "a", "data_folder": "d", "client_address": "LocalHost:2", "log_level": "DEBUG"}
    config = load({**flags, "members": "a=one:1,one:2", "advertise_peer": "ONE:1"}, {})
    assert (config.advertise_peer, config.log_level) == ("one:1", "debug")
    with pytest.raises(ValueError, match="duplicate endpoint"):
        read_members("a=one:1,one:2 b=ONE:1,two:2")


@pytest.mark.parametrize("between", [" ", ",", ", ", " , ", "\n", ",\r\n  "])
def test_names_take_spaces_or_commas(between: str) -> None:
    assert read_identities(f"root{between}ann") == read_identities(f" root{between}ann,") == ("root", "ann")


def test_a_name_may_have_spaces_in_a_list_or_between_commas() -> None:
    assert read_identities("Ann Lee, root") == read_identities(["Ann Lee", "root"]) == ("Ann Lee", "root")
