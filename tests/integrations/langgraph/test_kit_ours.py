"""Tallystick's saver passes the kit, on a folder and on three nodes."""

import pytest

import tallystick.sync
from tallystick.testing.savers import Outcome, check_saver
from tests.benchmarks.savers import subjects

NODES = 3


@pytest.mark.long
def test_a_folder(tmp_path):
    open_saver, server = subjects.on_folder(tmp_path / "store")
    with tallystick.sync.connect(tmp_path / "store") as client:  # so that the scenarios share a node, which saves time
        client.status()
        report = check_saver(open_saver, server=server, pause_s=30)
    assert [each.scenario for each in report.results if each.outcome is not Outcome.PASSED] == ["node_cut_off"], report
    assert report["node_cut_off"].outcome is Outcome.NOT_APPLICABLE
    assert report["node_killed"].detail == "the run continued; nothing was lost"


@pytest.mark.long
def test_three_nodes(cluster, namespace):
    open_saver, server = subjects.on_cluster(cluster, namespace)
    report = check_saver(open_saver, server=server, pause_s=30)
    assert {each.outcome for each in report.results} == {Outcome.PASSED}, report
    assert report["two_writers"].detail == "the first run raised Conflict, and the other is in the thread"
    assert report["node_killed"].detail == "the run continued without the node; nothing was lost"


@pytest.mark.long
def test_the_page(run_page):
    run_page("docs/integrations/savers.md")
