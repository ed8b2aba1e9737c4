"""`tallystick access` on a node that has begun without TLS, and so without rules, and has no `access_admins`."""

from __future__ import annotations

import asyncio
import json
import os
import pty
import shlex
import subprocess
import sys

import pytest
import pytest_asyncio
from click.testing import CliRunner

from tallystick import Denied, Invalid, Reason, ops
from tallystick_node.access.rules import Grant, Right, Rules
from tallystick_node.cli import main
from tallystick_node.cli.access import change_rules
from tests.cluster.harness.access import ADMIN, AccessCluster, grant
from tests.cluster.harness.cluster import Cluster

pytestmark = pytest.mark.asyncio(loop_scope="module")

ADMINS = grant(ADMIN, "admin")
TOKENS = {"0000000a": {"name": "ann", "sha256": "a" * 64}, "0000000b": {"name": "bob", "sha256": "b" * 64}}


async def run(*words, code=0, **options):
    environment = {name: None for name in os.environ if name.startswith("TALLYSTICK_")}
    result = await asyncio.to_thread(CliRunner(env=environment).invoke, main, [*map(str, words)], **options)
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    assert result.exit_code == code, result.output
    return result


async def access(cluster, command, *words, who=ADMIN, **options):
    cert, key = cluster.certificate(who)
    tls = ["--tls-ca", cluster.certs / "ca.pem", "--tls-cert", cert, "--tls-key", key]
    return await run("access", command, "-e", ",".join(cluster.endpoints), *tls, *words, **options)


async def shown(cluster):
    return json.loads((await access(cluster, "show")).stdout)


async def apply(cluster, document, *words, code=0):
    return await access(cluster, "apply", "-", *words, input=json.dumps(document), code=code)


async def without_rules(folder):
    """A cluster with TLS whose data is from a time without it; to be entered."""
    async with Cluster(folder, node_ids=("a",), contexts=False) as plain, plain.connect() as client:
        await client.agent("old").record("stored")
        await plain.stop("a")
    return AccessCluster(folder, node_ids=("a",), admins=(), contexts=False)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory):
    async with await without_rules(tmp_path_factory.mktemp("cli")) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(node):
    await node.set_rules(ADMINS, tokens=TOKENS, blocked=["eve"])
    return node


async def test_from_no_rules_to_a_dry_run_to_enforced_ones_and_back(tmp_path):
    async with (
        await without_rules(tmp_path) as new,
        new.connect_as("ann") as ann,
    ):
        assert "no access rules" in (await access(new, "show")).stderr
        assert "Nothing changed" in (await access(new, "disable")).stdout
        first = json.loads((await access(new, "enable", "--dry-run", "--json")).stdout)
        assert first["changes"] == ["mode: log, was off", f"added grant to {ADMIN}: admin"]
        await ann.agent("a").append(ops.set("/n", 1))
        assert "admin" in (await access(new, "enable", who="ann", code=1)).stderr
        assert "enforced" in (await access(new, "enable")).stdout
        assert "Nothing changed" in (await access(new, "enable")).stdout
        with pytest.raises(Denied):
            await ann.agent("a").append(ops.set("/n", 2))
        await access(new, "disable")
        await ann.agent("a").append(ops.set("/n", 3))
        assert (await shown(new))["grants"] == [ADMINS]


async def test_the_command_in_a_refusal_grants_that_right_and_no_more(cluster):
    async with cluster.connect_as("ann") as client:
        with pytest.raises(Denied) as refused:
            await client.agent("a/1").append(ops.set("/n", 1))
        words = shlex.split(refused.value.message.partition("tallystick access ")[2])
        await access(cluster, *words)
        assert "Nothing changed" in (await access(cluster, *words)).stdout
        await client.agent("a/1").append(ops.set("/n", 1))
        with pytest.raises(Denied):
            await client.agent("a/2").append(ops.set("/n", 1))
    assert "rights: write in demo (agents a/1)" in (await access(cluster, "whoami", who="ann")).stdout


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("grant ann read", "right in a namespace"),
        ("grant ann admin crm", "whole cluster"),
        ("grant ann status --agent a", "whole cluster"),
        ("grant ann raed crm", "not a right"),
        ("grant 'ann*' read crm", "no patterns"),
        ("grant ann read crm --agent 'a*b'", "prefix"),
        ("grant ann read crm --agent ''", "prefix"),
        ("grant tly_0000000a_secret read crm", "that is a token"),
        ("revoke --name tly_0000000a_secret", "that is a token"),
        ("revoke '*'", "no patterns"),
        ("check ann read crm --agent a --context c", "either"),
    ],
)
async def test_wrong_arguments_change_nothing(cluster, words, said):
    before = await shown(cluster)
    result = await access(cluster, *shlex.split(words), code=2)
    assert said in result.stderr
    assert "secret" not in result.output
    assert await shown(cluster) == before


async def test_a_caller_who_cannot_see_the_encryption_exports_plain_data_only_on_request(cluster, tmp_path):
    await access(cluster, "grant", "ann", "read", "demo")
    cert, key = cluster.certificate("ann")
    tls = ["--tls-ca", cluster.certs / "ca.pem", "--tls-cert", cert, "--tls-key", key]
    export = [
        "agent",
        "export",
        "old",
        tmp_path / "log",
        "--overwrite",
        "-n",
        "demo",
        "-e",
        cluster.endpoint("a"),
        *tls,
    ]
    assert "--plain" in (await run(*export, code=1)).stderr and not (tmp_path / "log").exists()
    await run(*export, "--plain", "--encryption-key=env:KEY", code=2)
    await run(*export, "--plain")
    await access(cluster, "grant", "ann", "status")
    await run(*export)


async def test_check_answers_as_the_rules_do(cluster):
    await access(cluster, "grant", "*", "read,write", "crm", "--agent", "{me}/*", "--context", "plan")
    await access(cluster, "grant", "group:ops", "operate")
    await access(cluster, "grant", "hook", "send", "crm", "--agent", "chat/*")
    answers = {
        "hook send crm --agent chat/1": 0, "hook write crm --agent chat/1": 1, "hook send crm --agent bob/1": 1,
        "ann send crm --agent ann/1": 0,
        "ann write crm --agent ann/1": 0, "ann write crm --agent 'ann/x*'": 0, "ann read crm --context plan": 0,
        "ann write crm --agent bob/1": 1, "ann write crm --agent 'ann*'": 1, "ann read crm --agent plan": 1,
        "ann read crm": 1, "ann delete crm --agent ann/1": 1, "eve read crm --context plan": 1,
        "oidc:7 status --group ops": 0, "oidc:7 status": 1, f"{ADMIN} delete '*'": 0,
    }  # fmt: skip
    for words, code in answers.items():
        result = await access(cluster, "check", "--json", *shlex.split(words), code=code)
        assert json.loads(result.stdout)["allowed"] is (code == 0), words


@pytest.mark.parametrize("what", ["0000000a", "0000000A", "token:0000000a", "tly_0000000a_secret"])
async def test_a_token_is_revoked_by_its_id_or_its_text(cluster, what):
    assert (await access(cluster, "revoke", what)).stdout == "removed token 0000000a of ann\n"
    assert "no token 0000000a" in (await access(cluster, "revoke", what, code=1)).stderr
    now = await shown(cluster)
    assert (list(now["tokens"]), now["blocked"]) == (["0000000b"], ["eve"])


async def test_a_revoked_name_is_blocked_and_loses_its_tokens(cluster):
    await access(cluster, "grant", "ann", "write", "*")
    await access(cluster, "revoke", "ann")
    async with cluster.connect_as("ann") as ann:
        with pytest.raises(Denied, match="blocked"):
            await ann.agent("a").append(ops.set("/n", 1))
        await access(cluster, "unblock", "ann")
        await ann.agent("a").append(ops.set("/n", 1))
    now = await shown(cluster)
    assert (list(now["tokens"]), now["blocked"]) == (["0000000b"], ["eve"])
    assert "No grant or token names anne" in (await access(cluster, "revoke", "anne")).stderr
    assert "lock you out" in (await access(cluster, "revoke", ADMIN, code=1)).stderr


async def test_a_shown_file_is_applied_once_and_never_over_another_change(cluster):
    mine, theirs = await shown(cluster), await shown(cluster)
    mine["grants"].append(grant("ann", "read", "crm"))
    mine["blocked"], theirs["mode"] = [], "log"
    del mine["tokens"]["0000000b"]
    assert (await apply(cluster, mine)).stdout.splitlines() == [
        "removed token 0000000b of bob",
        "added grant to ann: read in crm",
        "unblocked eve",
    ]
    assert "Nothing changed" in (await apply(cluster, mine)).stdout
    assert f"made from revision {theirs['revision']}" in (await apply(cluster, theirs, code=1)).stderr
    assert {**await shown(cluster), "revision": ""} == {**mine, "revision": ""}
    assert "added token 0000000b" in (await apply(cluster, theirs, "--force")).stdout


async def test_a_file_without_tokens_and_blocked_names_keeps_them(cluster):
    await apply(cluster, {"format": 1, "mode": "log", "grants": [ADMINS]})
    now = await shown(cluster)
    assert (now["mode"], now["tokens"], now["blocked"]) == ("log", TOKENS, ["eve"])


async def test_an_old_file_does_not_silently_change_tokens_or_unblock(cluster):
    old = await shown(cluster)
    del old["revision"]
    await access(cluster, "revoke", "0000000a")
    now = await shown(cluster)
    for file, said in [
        (old, "add the token 0000000a of ann"),
        ({**old, "revision": now["revision"]}, "add the token 0000000a of ann"),
        ({**old, "tokens": {}}, "revoke the token 0000000b of bob"),
        ({**old, "tokens": {"0000000b": TOKENS["0000000a"]}}, "add the token 0000000b"),
        ({**old, "tokens": now["tokens"], "blocked": []}, "unblock eve"),
    ]:
        assert said in (await apply(cluster, file, code=1)).stderr
    assert await shown(cluster) == now


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('{"format": 1, "mode": "enforce", "blocked": ["eve"], "blocked": []}', "'blocked' is in one object twice"),
        ('{"format": 1, "mode": "enforce", "grant": []}', "did you mean `grants`"),
        ('{"revision": 1.20, "format": 1, "mode": "enforce"}', "in quotes"),
        ("[]", "JSON object"),
        ("", "JSON"),
    ],
)
async def test_a_wrong_file_is_refused_with_the_reason(cluster, text, said):
    assert said in (await access(cluster, "apply", "-", input=text, code=2)).stderr


async def test_a_file_that_windows_has_saved_is_read(cluster):
    text = json.dumps({**await shown(cluster), "blocked": ["eve", "Zoë"]}, indent=2, ensure_ascii=False)
    result = await access(cluster, "apply", "-", input=text.replace("\n", "\r\n").encode("utf-16"))
    assert result.stdout == "blocked Zoë\n"


async def test_no_change_of_several_administrators_at_once_is_lost(cluster):
    async def add(name):
        def edit(rules):
            return Rules(rules.mode, (*rules.grants, Grant((name,), (Right.STATUS,))), rules.blocked, rules.tokens)

        async with cluster.connect() as client:
            await change_rules(client, edit)

    names = [f"n{number}" for number in range(8)]
    await asyncio.gather(*map(add, names))
    assert sorted(each["to"][0] for each in (await shown(cluster))["grants"]) == [ADMIN, *names]


async def test_there_are_no_rules_without_tls_or_in_a_folder(tmp_path):
    async with Cluster(tmp_path / "plain", node_ids=("a",), contexts=False) as plain:
        assert "need TLS" in (await run("access", "enable", "-e", plain.endpoint("a"), code=1)).stderr
        async with plain.connect() as client:
            await client.agent("a").append(ops.set("/n", 1))
    assert "in a folder" in (await run("access", "enable", "-e", tmp_path / "store", code=1)).stderr


def connection_flags(cluster):
    cert, key = cluster.certificate(ADMIN)
    return ["-e", cluster.endpoint("a"), "--tls-ca", cluster.certs / "ca.pem", "--tls-cert", cert, "--tls-key", key]


@pytest.mark.parametrize("words", [["enable", "--dry-run"], ["disable"], ["apply", "-"]])
async def test_a_script_that_ends_the_enforcement_is_warned_and_the_status_shows_it(cluster, words):
    assert "not enforced" not in (await run("status", *connection_flags(cluster))).stdout
    document = json.dumps({"format": 1, "mode": "log", "grants": [ADMINS]})
    assert "were enforced, and no longer are" in (await access(cluster, *words, input=document)).stderr
    assert "Warning" not in (await access(cluster, *words, input=document)).stderr
    assert "not enforced" in (await run("status", *connection_flags(cluster))).stdout


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("typed", "flags", "mode"), [("n", [], "enforce"), ("y", [], "log"), ("", ["--yes"], "log")])
async def test_a_terminal_is_asked_before_the_enforcement_ends(cluster, typed, flags, mode):
    words = [sys.executable, "-m", "tallystick_node.cli", "access", "enable", "--dry-run", *connection_flags(cluster)]
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, f"{typed}\n".encode())
        streams = {"stdin": terminal, "stdout": terminal, "stderr": terminal}
        done = await asyncio.to_thread(subprocess.run, [*words, *flags], **streams, timeout=120)
    finally:
        os.close(terminal)
        os.close(keyboard)
    assert (done.returncode, (await shown(cluster))["mode"]) == (int(mode == "enforce"), mode)


async def test_names_with_stray_spaces_are_stored_with_a_warning(cluster):
    assert "'ann ' has stray white space" in (await access(cluster, "grant", "ann ", "status")).stderr
    assert not (await access(cluster, "grant", "Ann Lee", "status")).stderr
    document = {"format": 1, "mode": "enforce", "grants": [ADMINS], "blocked": ["eve", " mal", "group: ops"]}
    warned = (await apply(cluster, document)).stderr
    assert "does not match 'mal'" in warned and "does not match 'group:ops'" in warned
    assert (await shown(cluster))["blocked"] == document["blocked"]


async def test_rules_that_are_too_large_are_refused_before_they_are_parsed(cluster):
    async with cluster.connect() as client:
        with pytest.raises(Invalid) as refused:
            await client.access.set({"unknown": "x" * 2**20}, expected=(await client.access.get()).revision)
    assert refused.value.reason is Reason.TOO_LARGE
