"""The pages on tests against the test kit and the tutorial's example. `tests/cluster/docs/test_docs.py` runs them."""

import re

import pytest

from tallystick.testing import LocalCluster, SimCluster, SyncLocalCluster
from tallystick.testing.fault import SIGNATURES
from tests.cluster.harness.docs import ROOT, blocks

SOURCES = [path.read_text() for path in (ROOT / "examples" / "trip").glob("*.py")]


def test_the_tutorial_quotes_its_example():
    quoted = [block.text for block in blocks("docs/tutorials/test-an-agent.md") if block.language == "python"]
    parts = [part for text in quoted for part in text.split("\n\n\n")]
    assert len(parts) > 5
    assert [part for part in parts if not any(part in source for source in SOURCES)] == []


def test_the_example_has_as_many_tests_as_the_tutorial_says():
    count = sum(source.count("def test_") for source in SOURCES)
    assert f"its {count} tests" in (ROOT / "docs" / "tutorials" / "test-an-agent.md").read_text()


@pytest.mark.parametrize("kind", [LocalCluster, SyncLocalCluster, SimCluster])
def test_each_kind_of_cluster_has_the_faults_of_the_table(kind):
    section = (ROOT / "docs" / "guides" / "testing.md").read_text().split("\n## Faults\n")[1].split("\n#")[0]
    named = set(re.findall(r"`(\w+)\(", "".join(line for line in section.splitlines() if line.startswith("|"))))
    assert named >= set(SIGNATURES)
    assert [name for name in named if not hasattr(kind, name)] == []
