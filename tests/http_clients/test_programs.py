"""curl, TypeScript, gRPC from Node.js and Schemathesis use the store, as the manual says."""

import json
import shutil
import sys
from pathlib import Path

import pytest
from starlette.middleware.sessions import SessionMiddleware

import tallystick.sync
from tallystick import Conflict
from tests.cluster.harness.docs import HTTP_PAGE, ROOT, blocks, cli_command
from tests.http_clients.conftest import run
from tests.support.http_api import HttpCommand, http_client, refusal, served

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("programs")]


def test_the_commands_of_the_manual_work(place, server):
    lines = [line[2:] for block in blocks(HTTP_PAGE) if block.language == "console" for line in block.text.splitlines()]
    script = [f"{line}; echo" for line in lines if line.startswith("api")]
    (place / "ca.pem").touch()
    for line in lines:
        if line.startswith("tallystick http"):
            arguments = [str(place / word) if word in ("secret", "ca.pem") else word for word in line.split()[2:]]
            cli_command("http").make_context("http", arguments)

    printed = run("bash", "-ec", "\n".join(script).replace("http://127.0.0.1:7480", server.url), cwd=place)

    answers = [json.loads(line) for line in printed.splitlines() if line.startswith("{")]
    assert (answers[1]["state"], answers[3]["result"], answers[4]["seq"]) == ({"title": "Orders"}, "Hello, Ann", 1)
    assert printed.count("event: value") == len("Ann")


async def test_the_application_of_the_manual_refuses_who_is_not_logged_in(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    program = "\n".join(block.text for block in blocks(HTTP_PAGE) if block.language == "python")
    names = {}
    exec(program, names)  # noqa: S102 - the manual's own example
    app = SessionMiddleware(names["app"], secret_key="test")
    async with names["client"], served(app) as url, http_client(url) as http:
        assert refusal(await http.get("/store/v1/agents")) == (401, "UNAUTHENTICATED")
        assert refusal(await http.get("/staff/v1/questions")) == (403, "DENIED")


def test_a_typescript_program_with_generated_types(place, server, node_packages):
    document = run(
        "curl", "-sf", "-H", f"Authorization: Bearer {server.secret}", f"{server.url}/openapi.json", cwd=place
    )
    (place / "openapi.json").write_text(document)
    shutil.copy(Path(__file__).with_name("program.ts"), place)
    tools = place / "node_modules" / ".bin"

    run(tools / "openapi-typescript", "openapi.json", "-o", "api.ts", cwd=place)
    run(
        tools / "tsc",
        "--strict",
        "--skipLibCheck",
        "--target",
        "es2022",
        "--module",
        "nodenext",
        "program.ts",
        cwd=place,
    )

    printed = run("node", "program.js", server.url, server.secret, cwd=place)
    assert json.loads(printed) == ["Greet Tess?", "Hello, Tess", "SEQ_CONFLICT", False]


def test_a_program_in_another_language_keeps_its_lease_on_a_folder(place, server, node_packages):
    (block,) = [block for block in blocks(HTTP_PAGE) if block.file == "write.mjs"]
    (place / block.file).write_text(block.text)
    (place / "proto").symlink_to(ROOT / "proto")
    with tallystick.sync.connect(place / "agents", timeout_s=60) as client:
        list(client.agents())  # The node has started.
        run("node", block.file, cwd=place)

        assert client.agent("from-node").get_state() == {"n": 1}
        with pytest.raises(Conflict, match="LEASE_HELD"), client.agent("from-node").lease(wait_s=0.5):
            pass


def test_the_server_keeps_to_its_document(tmp_path):
    # The document can't say which names and pointers are valid, and streams and waits don't end by themselves.
    (tmp_path / "schemathesis.toml").write_text(
        '[parameters]\n"path.agent" = "a"\n"path.run" = "1"\n"query.wait_s" = 0\n'
    )
    with HttpCommand(tmp_path / "store") as server:
        with tallystick.sync.connect(tmp_path / "store", timeout_s=60) as client:
            client.agent("a").append(tallystick.ops.set("/n", 1), checkpoint="c")
            client.agent("a").start("greet", "Ann", id="1")
        run(
            *(sys.executable, "-m", "uv", "tool", "run", "--quiet", "--from", "schemathesis==4.32.5", "schemathesis"),
            *("run", f"{server.url}/openapi.json", "--header", f"Authorization: Bearer {server.secret}"),
            *("--exclude-path-regex", "events|output", "--exclude-checks", "positive_data_acceptance"),
            *("--phases", "coverage,fuzzing", "--max-examples", "15", "--seed", "1", "--suppress-health-check", "all"),
            cwd=tmp_path,
        )
