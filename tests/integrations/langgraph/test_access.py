"""The saver and the store under access rules that grant only their prefixes."""

from __future__ import annotations

from langgraph.types import interrupt

from tallystick.integrations.langgraph import TallystickSaver, TallystickStore
from tests.cluster.harness.access import AccessCluster, grant
from tests.integrations.langgraph.graphs import chain, delta_state, say, thread


async def test_a_grant_for_the_prefixes_is_enough(tmp_path):
    async with AccessCluster(tmp_path, node_ids=("a",), contexts=False) as cluster:
        await cluster.set_rules(
            grant("app", ["read", "write", "delete"], cluster.namespace, agents=["langgraph/*", "langgraph-store/*"]),
            grant("person", "answer", cluster.namespace, agents=["langgraph/*"]),
        )
        async with cluster.connect_as("app") as app, cluster.connect_as("person") as person:
            saver, store = TallystickSaver(app), TallystickStore(app)
            graph = chain(saver, ask=lambda _state: {"log": [interrupt("Send it?")]})
            await graph.ainvoke({"log": []}, thread())
            (question,) = [each async for each in person.questions()]
            await person.answer(question.id, "yes")
            assert await saver.aresume(graph, await saver.await_for_answers(thread()), thread()) == {"log": ["yes"]}

            await graph.ainvoke({"log": []}, thread())
            await saver.acopy_thread("t", "copy")
            await saver.aprune(["t", "copy"])
            assert len([each async for each in saver.alist(None)]) == 2
            await saver.adelete_thread("t")
            assert [each.agent async for each in person.questions()] == ["langgraph/copy/graph"]

            for _ in range(3):
                await chain(saver, delta_state(3), a=say("a")).ainvoke({"log": ["x"]}, thread("delta"))
            await chain(saver, delta_state(1000), a=say("a")).ainvoke({"log": ["x"]}, thread("delta"))
            (hold,) = [each async for each in app.agent("langgraph/delta/graph").branches() if each.name != "main"]
            assert hold.fork_seq > 10

            await store.aput(("users", "1"), "name", {"text": "a"})
            assert [item.key for item in await store.asearch(("users",))] == ["name"]
            await store.adelete(("users", "1"), "name")
            assert await store.aget(("users", "1"), "name") is None
