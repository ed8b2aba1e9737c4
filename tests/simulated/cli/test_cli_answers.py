"""What `tallystick answer ID no` gives the agent, for each kind of question."""

import asyncio
from decimal import Decimal

import pytest

from tallystick._model.question_names import with_yes_and_no
from tallystick.testing import SimCluster
from tests.simulated.cli.test_cli_workflows import says as says


@pytest.mark.parametrize(
    ("schema", "text", "answer"),
    [
        (None, "no", False),
        (with_yes_and_no({}, yes=["approve"], no=["reject"]), "no", ["reject"]),
        ({"type": "string"}, "no", "no"),
        ({}, "no", "refused"),
        ({}, '"No."', "refused"),
        ({}, "false", False),
        ({}, "Norway", "Norway"),
        (bool, "no", False),
        (bool | str, "no", False),
        ({"type": ["boolean", "array"]}, "no", False),
    ],
)
def test_a_no_declines_or_is_refused(says, schema, text, answer):
    async def scenario(cluster):
        async with cluster.connect() as client:
            asking = asyncio.ensure_future(client.agent("ann").ask("Pay?", id="q", response_schema=schema))
            await cluster.sleep(5)
            if (await says(cluster, "answer", "q", text)).code:
                await client.answer("q", "refused")
            assert await asking == answer

    with SimCluster(nodes=1, seed=2) as cluster:
        cluster.run(scenario, within_s=60)


def test_an_answer_keeps_its_digits_and_an_error_names_its_field(says):
    async def scenario(cluster):
        async with cluster.connect() as client:
            sums = {"type": "object", "properties": {"sum": {"type": "integer"}}}
            for name, schema in (("sums", sums), ("sum", Decimal)):
                with pytest.raises(TimeoutError):
                    await client.agent("ann").ask("How much?", id=name, response_schema=schema, timeout_s=0)
            assert "at /sum" in (await says(cluster, "answer", "sums", '{"sum": "all"}')).err
            assert "12345678901234567.89" in (await says(cluster, "answer", "sum", "12345678901234567.89")).out

    with SimCluster(nodes=1, seed=2) as cluster:
        cluster.run(scenario, within_s=60)


def test_a_second_answer_is_refused_as_such_whatever_its_value(says):
    async def scenario(cluster):
        async with cluster.connect() as client:
            with pytest.raises(TimeoutError):
                await client.agent("ann").ask("When?", id="q", response_schema={"type": "object"}, timeout_s=0)
            await says(cluster, "answer", "q", '{"day": 1}')
            assert "already answered" in (await says(cluster, "answer", "q", '{"day": 2}')).err

    with SimCluster(nodes=1, seed=2) as cluster:
        cluster.run(scenario, within_s=60)


def test_an_answer_with_a_tag_reaches_only_that_question(says):
    async def scenario(cluster):
        async with cluster.connect() as client:
            asking = asyncio.ensure_future(client.agent("ann").ask("Pay?", id="q"))
            await cluster.sleep(5)
            tag = (await says(cluster, "questions")).out.split()[-1]
            assert "another one" in (await says(cluster, "answer", "q", "yes", "--tag", "earlier")).err
            await says(cluster, "answer", "q", "no", "--tag", tag)
            assert await asking is False

    with SimCluster(nodes=1, seed=2) as cluster:
        cluster.run(scenario, within_s=60)
