"""Edits of Yjs in the middle of emoji: node, page, and pycrdt replicas that were away for any time show one text."""

from __future__ import annotations

import asyncio
import base64
import json
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from tallystick._generated.worker_pb2 import ORIGIN_WEB
from tallystick_node.contexts.documents import limits
from tests.support.yjs.client import YjsClient, install_yjs
from tests.unit.contexts.documents.helpers import Asker, Replica


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
async def test_all_agree_with_the_page(tmp_path: Path, seed: int) -> None:
    await asyncio.to_thread(install_yjs)
    rng, node, agent = Random(seed), Asker(tmp_path), Replica()
    if seed % 2:  # too large for the checks of positions
        node.merge(agent.set("large", "x" * limits.PLACED_BYTES))
    text = "😀a😁😂 b🌿" * 3
    node.merge(agent.edit(lambda: agent.text().insert(0, text)))
    earlier = [node.whole()]
    with closing(node.desk):
        async with YjsClient() as page:
            await page.ask("apply", update=base64.b64encode(node.whole()).decode())
            for _ in range(20):
                at = rng.randrange(len(text.encode("utf-16-le")) // 2)
                change = rng.choice([{"insert": "x"}, {"insert": "🙂"}, {"delete": 1}, {"delete": 1, "insert": "y"}])
                edited = await page.ask("edit", root="essay", type="text", at=at, **change)
                shown = (await page.ask("show", roots={"essay": "text"}))["shown"]
                update = base64.b64decode(edited["update"])
                while (merged := node.merge(update, origin=ORIGIN_WEB, writer=0)).is_preparation:
                    agent.hear(merged.update)
                    await page.ask("apply", update=base64.b64encode(merged.update).decode())
                agent.hear(update)
                text = str(agent.text())
                await page.until({"essay": "text"}, {"essay": text})
                assert sorted(text) == sorted(shown["essay"])
                earlier.append(node.whole())
        assert "\ufffd" in text
        assert json.loads(node.json())["essay"] == text
        for content in earlier:
            away = Replica()
            away.hear(content)
            away.hear(node.whole(state_vector=away.doc.get_state()))
            reloaded = Replica()
            reloaded.hear(away.doc.get_update())
            assert str(away.text()) == str(reloaded.text()) == text
        for index in reversed(range(len(text))):  # agents can write beside the halves
            agent.text().insert(len(text[:index].encode()), "-")
        assert all(node.merge(update).is_novel for update in agent.take())
