"""The access document, and the rights that it gives, against a simple model."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tallystick import Invalid, quote
from tallystick_node.access.active_rules import ActiveRules
from tallystick_node.access.identity import Identity, certificate_name
from tallystick_node.access.permissions import Kind, Policy
from tallystick_node.access.rules import Mode, Right, Rules, Token, check_size, parse_rules

CALLERS = [Identity("a"), Identity("ab"), Identity("oidc:*", "jwt", ("group:g",)), Identity("oidc:a/b", "jwt")]
NAMES = ["a", "ab", "a/b", "b", "oidc:@2A", "oidc:x", "oidc:a/b", "oidc:a@2Fb/c"]
PATTERNS = st.sampled_from(["*", "a", "a*", "ab*", "a/*", "b", "{me}", "{me}/*", "{me}*"])
WHO = st.sampled_from(["a", "ab", "oidc:*", "group:g", "oidc:a/b"])
TO = st.lists(WHO | st.just("*"), min_size=1, max_size=2)
GRANTS = st.fixed_dictionaries(
    {"to": TO, "may": st.lists(st.sampled_from(["read", "write"]), min_size=1), "namespace": PATTERNS},
    optional={"agents": st.lists(PATTERNS, max_size=3), "contexts": st.lists(PATTERNS, max_size=2)},
) | st.fixed_dictionaries({"to": TO, "may": st.sampled_from([["admin"], ["operate"], ["status"], ["backup"]])})


def parse(**members):
    return parse_rules(json.dumps({"format": 1, "mode": "enforce", **members}).encode())


def matches(pattern, name, caller):
    text = pattern.removesuffix("*").replace("{me}", quote(caller.name))
    return name.startswith(text) if pattern.endswith("*") else name == text


@pytest.mark.slow
@given(st.lists(GRANTS, max_size=4), st.lists(WHO, max_size=1), st.sampled_from(CALLERS))
def test_rights_are_those_of_the_model(grants, blocked, caller):
    rules = parse(grants=grants, blocked=blocked)
    assert parse_rules(rules.encode()) == rules
    permissions, names = Policy(rules).permissions(caller), {caller.name, *caller.groups}
    mine = [] if names & set(blocked) else [grant for grant in grants if {"*", *names} & set(grant["to"])]
    rights = {right for grant in mine for right in grant["may"]}
    is_admin = "admin" in rights
    assert permissions.in_cluster(Right.STATUS) == bool(rights & {"admin", "operate", "status"})
    assert permissions.in_cluster(Right.BACKUP) == bool(rights & {"admin", "backup"})
    for namespace in NAMES:
        here = [grant for grant in mine if "read" in grant["may"] and matches(grant["namespace"], namespace, caller)]
        is_whole = is_admin or any("agents" not in grant and "contexts" not in grant for grant in here)
        reach = permissions.in_namespace(Right.READ, namespace)
        assert (reach.is_whole, namespace in permissions.namespaces(Right.READ)) == (is_whole, is_admin or bool(here))
        for kind in Kind:
            patterns = [pattern for grant in here for pattern in grant.get(f"{kind}s", ())]
            for name in NAMES:
                assert (name in reach.of(kind)) == (is_whole or any(matches(each, name, caller) for each in patterns))
                is_covered = any(each.endswith("*") and matches(each, name, caller) for each in patterns)
                assert reach.of(kind).covers_prefix(name) == (is_whole or is_covered)


@pytest.mark.parametrize(
    ("members", "said"),
    [
        ({"format": 2}, "/format: this version reads format 1"),
        ({"mode": "on"}, "not one of off, log, enforce"),
        ({"grant": []}, "did you mean `grants`"),
        ({"grants": [{"to": ["a"], "may": ["read"], "namespace": "n", "agent": ["a"]}]}, "did you mean `agents`"),
        ({"grants": [{"to": ["a"], "may": ["read"], "namespace": "n", "agents": None}]}, "agents: must be a list"),
        ({"grants": [{"to": ["a"], "may": ["read"]}]}, "need a `namespace`"),
        ({"grants": [{"to": ["a"], "may": ["admin"], "namespace": "n"}]}, "for the whole cluster"),
        ({"grants": [{"to": ["a"], "may": ["read", "admin"], "namespace": "n"}]}, "grant of its own"),
        ({"grants": [{"to": ["a*"], "may": ["admin"]}]}, "no patterns here"),
        ({"grants": [{"to": "a", "may": ["admin"]}]}, "/grants/0/to: must be a list"),
        ({"grants": [{"to": ["a"], "may": ["read"], "namespace": "a*b"}]}, "prefix followed by"),
        ({"blocked": ["*"]}, "no patterns here"),
        ({"tokens": {"00000000": {"name": "group:g", "sha256": "0" * 64}}}, "none of : *"),
    ],
)
def test_a_mistake_is_refused_with_its_place(members, said):
    with pytest.raises(Invalid) as refused:
        parse(**members)
    assert said in refused.value.message


def test_a_document_has_a_limit():
    with pytest.raises(Invalid, match="the limit is 1048576"):
        Rules(tokens={f"{n:08x}": Token("a", "0" * 64) for n in range(12_000)}).encode()


def test_a_certificate_cannot_pass_for_another_kind_of_identity():
    assert certificate_name(["localhost", "ann.client.tallystick"], ["bob"]) == "ann"
    assert certificate_name(["localhost"], ["bob"]) == "bob"
    assert {certificate_name([], [name]) for name in ("group:g", "oidc:x", "*", "{me}", "")} == {""}
    assert certificate_name(["*.client.tallystick"], ["bob"]) == ""


def test_the_admins_of_a_node_stay_so_when_they_are_blocked_or_the_document_is_unreadable():
    active, changes = ActiveRules(["root"]), []
    end = active.subscribe(lambda: changes.append(active.position))
    for position, document in ((3, parse(blocked=["root"]).encode()), (3, b""), (5, b'{"format": 2}')):
        active.update(position, document)
        assert active.rules.mode is Mode.ENFORCE
        assert active.policy.permissions(Identity("root")).is_admin
        assert not active.policy.permissions(Identity("other")).in_cluster(Right.STATUS)
    assert active.is_unreadable
    end()
    active.update(0, b"")
    assert (changes, active.rules.mode, active.is_unreadable) == ([3, 5], Mode.OFF, False)


def test_the_rule_sets_of_the_docs_are_valid():
    folder = Path(__file__).parents[3] / "docs/operations"
    text = "".join((folder / name).read_text(encoding="utf-8") for name in ("access.md", "production.md"))
    documents = re.findall(r'```json\n(\{"format".*?)```', text, re.DOTALL)
    assert [parse_rules(each.encode()).mode for each in documents] == [Mode.ENFORCE] * 3


@pytest.mark.parametrize(("blocked", "name"), [("zo\u00eb", "zoe\u0308"), ("zoe\u0308", "zo\u00eb")])
def test_a_block_covers_both_ways_to_write_an_accent(blocked, name):
    assert Policy(parse(blocked=[blocked])).permissions(Identity(name)).is_blocked


def test_white_space_and_escapes_do_not_count_for_the_size():
    check_size(b'{"format": 1,' + b" \n" * 2**20 + b'"mode": "off", "blocked": ["' + b"\\u0041" * 2**18 + b'"]}')
    with pytest.raises(Invalid, match="the limit is"):
        check_size(b"[" * (2**20 + 1))
