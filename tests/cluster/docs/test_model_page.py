"""The pages that call models, with the real `openai` and `anthropic` packages and a local server."""

import asyncio
import runpy

import pytest

import tallystick
from tests.cluster.harness.docs import MODEL_PAGES, Reader, blocks
from tests.support.model_server import RETRY_AFTER_S, WORDS, model_server

USAGE = {
    "turn": {"prompt_tokens": 12, "completion_tokens": 2, "total_tokens": 14, "prompt_tokens_details.cached_tokens": 8},
    "answer": {"input_tokens": 12, "output_tokens": 2},
}


@pytest.fixture
def server(monkeypatch):
    with model_server() as running:
        for name, value in running.environment.items():
            monkeypatch.setenv(name, value)
        yield running


def load(file, folder):
    (text,) = (block.text for page in MODEL_PAGES for block in blocks(page) if block.file == file)
    (folder / file).write_text(text)
    return runpy.run_path(str(folder / file))


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("page", MODEL_PAGES)
async def test_every_example_runs(server, page, tmp_path):
    async with tallystick.connect(tmp_path / "agents") as client:
        await client.agent("any").get_state()  # A reader would wait until the worker has created the store.
        await Reader(str(tmp_path / "agents"), tmp_path, server.environment).run(page)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("file", "name"), [("with_openai.py", "turn"), ("with_anthropic.py", "answer")])
async def test_a_reply_is_streamed_and_only_transient_errors_are_retried(server, tmp_path, caplog, file, name):
    program, requests = load(file, tmp_path), {"Hi": 1, "busy": 2, "cut": 2, "short": 2, "overloaded": 2, "400": 1}
    async with program["model"], tallystick.connect(tmp_path / "agents") as client, client.worker(program[name]):
        runs = {prompt: await client.agent(prompt).start(name, prompt) for prompt in requests}
        *replies, refused = await asyncio.gather(*(run.result() for run in runs.values()), return_exceptions=True)
        assert replies == ["".join(WORDS)] * 5
        assert [event.value async for event in runs["cut"].output()][-4:] == [None, *WORDS, "done"]
        assert (await runs["busy"].info()).usage == USAGE[name]
    assert isinstance(refused, program["openai"].BadRequestError) if name == "turn" else "has refused" in refused
    assert {prompt: len(times) for prompt, times in server.times.items()} == requests
    assert server.times["busy"][1] - server.times["busy"][0] >= RETRY_AFTER_S
    assert "Annotate" not in caplog.text
