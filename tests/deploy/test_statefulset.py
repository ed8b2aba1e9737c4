"""The life of a StatefulSet, with real nodes that get their settings, probes and hooks from the manifests."""

from __future__ import annotations

import shlex
import subprocess
import time
from pathlib import Path

import pytest

from tallystick import ops
from tallystick_node.peers.limits import FORM_AFTER_S, JOIN_RETRY_S
from tests.deploy.containers import ROOT, WITHIN_S, Container, Network, connect, documented, load
from tests.deploy.kubernetes import Kubernetes, render_own
from tests.wait import until_sync

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]


@pytest.fixture
def empty(network: Network) -> Kubernetes:
    return Kubernetes(network, render_own(network.folder, "open"))


@pytest.fixture
def cluster(empty: Kubernetes) -> Kubernetes:
    """Three ready pods, which all have the agent `kept`."""
    empty.start(0, 1, 2)
    empty.wait_ready()
    with connect([empty.pods[0]]) as client:
        client.agent("kept").append(ops.set("/n", 1))
    assert_all_have_the_data(empty)
    return empty


def assert_all_have_the_data(cluster: Kubernetes) -> None:
    for pod in cluster.pods.values():
        with connect([pod]) as client:
            assert client.agent("kept").read().state == {"n": 1}


def assert_keep_waiting(cluster: Kubernetes, *ordinals: int) -> None:
    """The pods stay alive and form no cluster, for longer than that would take."""
    time.sleep(FORM_AFTER_S + 2)
    for ordinal in ordinals:
        assert not cluster.pods[ordinal].main.events("node_started")
        assert cluster.probe(ordinal, "liveness")
        assert not cluster.probe(ordinal, "readiness")


def lead(cluster: Kubernetes, ordinal: int) -> None:
    with connect(list(cluster.pods.values())) as client:
        client.members.transfer_leadership(f"tallystick-{ordinal}")


def test_the_first_start_waits_for_every_member(empty: Kubernetes) -> None:
    empty.start(0, 1)
    empty.wait_logged("waiting_for_members", 0, 1)
    assert_keep_waiting(empty, 0, 1)
    empty.pods[1].stop()
    empty.start(1, 2)
    empty.wait_ready()
    assert empty.voters() == [0, 1, 2]
    assert "leader" in empty.exec_documented("tallystick status")


@pytest.mark.long
def test_a_pod_that_lost_its_volume_is_replaced_each_time(cluster: Kubernetes) -> None:
    with load(cluster.network, "tallystick.tallystick.svc:7420"):
        for leader in (0, 1):
            lead(cluster, leader)
            cluster.delete(0, volume=True)
            cluster.start(0)
            cluster.wait_ready()
            assert cluster.voters() == [0, 1, 2]
        cluster.pods[1].run("tallystick", "member", "replace", "tallystick-2", "--yes")
        cluster.wait_logged("node_replaced", 2)
        cluster.wait_ready()
    cluster.delete(1)
    assert_all_have_the_data(cluster)


@pytest.mark.long
@pytest.mark.parametrize("volume", [False, True], ids=["with its volume", "without"])
def test_a_pod_that_is_killed_while_it_joins_continues(cluster: Kubernetes, volume: bool) -> None:
    cluster.delete(2, volume=True)
    cluster.start(2, named=False)  # the leader cannot send it the log
    cluster.wait_logged("peer_connected", 2)
    assert not cluster.probe(2, "readiness")
    cluster.delete(2, volume=volume)
    cluster.start(2)
    cluster.wait_ready()
    assert cluster.voters() == [0, 1, 2]
    assert_all_have_the_data(cluster)


@pytest.mark.long
def test_a_second_pod_of_one_name_does_not_replace_the_running_member(cluster: Kubernetes) -> None:
    lead(cluster, 0)
    cluster.manifests["StatefulSet", "tallystick"]["spec"]["template"]["spec"]["volumes"].append(
        {"name": "data", "persistentVolumeClaim": {"claimName": "another"}}
    )
    member = cluster.pods[2]
    cluster.start(2, named=False)
    cluster.wait_logged("waiting_for_members", 2)
    assert_keep_waiting(cluster, 2)
    cluster.pods[2] = member
    assert cluster.voters() == [0, 1, 2]


@pytest.mark.long
def test_two_lost_volumes_form_nothing_and_the_third_is_restored(cluster: Kubernetes, tmp_path: Path) -> None:
    cluster.delete(0, 1, volume=True)
    cluster.start(0, 1)
    cluster.wait_logged("no_majority_with_data", 0, 1)
    assert_keep_waiting(cluster, 0, 1)
    logged = cluster.pods[0].main.events("no_majority_with_data")[-1]
    assert logged["with_data"] == ["tallystick-2"]
    assert "tallystick restore" in str(logged)

    job = tmp_path / "deploy/kubernetes/components/restore/job.yaml"
    text = job.read_text().replace("tallystick-0", "tallystick-2")
    job.write_text(text.replace("$(BACKUP_TARGET)", "/var/lib/tallystick/prod"))
    restore(cluster)
    assert cluster.voters() == [0, 1, 2]
    assert_all_have_the_data(cluster)


def restore(cluster: Kubernetes, component: str = "open") -> None:
    cluster.manifests = render_own(cluster.network.folder, "restore", component, cluster_id="prod-2")
    assert cluster.manifests["StatefulSet", "tallystick"]["spec"]["replicas"] == 0
    cluster.delete(*cluster.pods)
    cluster.run_job("Job", "tallystick-restore")
    cluster.manifests = render_own(cluster.network.folder, component, cluster_id="prod-2")
    cluster.start(0, 1, 2)
    cluster.wait_ready()


@pytest.mark.long
def test_scaling_to_five_back_to_three_and_up_again(cluster: Kubernetes) -> None:
    with load(cluster.network, "tallystick:7420"):
        cluster.start(3, 4)
        cluster.wait_ready()
        cluster.delete(4)
        assert cluster.voters() == [0, 1, 2, 3, 4], "a pod that is away stays a member"
        cluster.start(4)
        cluster.wait_ready()
        lead(cluster, 4)
        cluster.exec_documented("member remove tallystick-4")
        cluster.exec_documented("member remove tallystick-3")
        cluster.delete(4)
        cluster.start(4)  # the kubelet restarts a removed node until the StatefulSet is scaled
        until_sync(
            lambda: "no longer a member" in cluster.pods[4].main.log.read_text(), "it is refused", within_s=WITHIN_S
        )
        cluster.delete(3, 4, volume=True)
        assert cluster.voters() == [0, 1, 2]
        cluster.start(3)
        cluster.wait_ready()
    assert cluster.voters() == [0, 1, 2, 3]
    assert_all_have_the_data(cluster)


@pytest.mark.long
def test_five_pods_replace_two_lost_volumes_in_turn_but_not_three(cluster: Kubernetes) -> None:
    cluster.start(3, 4)
    cluster.wait_ready()
    lead(cluster, 4)  # it is in no list of members
    cluster.delete(0, 1, volume=True)
    with connect([cluster.pods[4]]) as client:
        term = client.status().term
        cluster.start(0, named=False)  # stays a learner, since the leader cannot send it the log
        cluster.wait_logged("cluster_joined", 0)
        cluster.start(1)
        until_sync(lambda: cluster.probe(1, "liveness"), "it runs", within_s=WITHIN_S)
        time.sleep(6 * JOIN_RETRY_S)
        assert not cluster.pods[1].main.events("cluster_joined") or client.status().term > term
    cluster.publish(0)
    cluster.wait_ready()
    assert cluster.voters() == [0, 1, 2, 3, 4]
    assert_all_have_the_data(cluster)

    cluster.delete(0, 1, 2, volume=True)
    cluster.start(0, 1)
    cluster.wait_logged("no_majority_with_data", 0, 1)
    cluster.start(2)
    cluster.wait_logged("no_majority_with_data", 2)
    assert_keep_waiting(cluster, 0, 1, 2)


@pytest.mark.long
def test_a_rolling_update_under_load_with_names_that_come_late(cluster: Kubernetes) -> None:
    with load(cluster.network, "tallystick:7420"):
        for ordinal in (2, 1, 0):
            lead(cluster, min(ordinal, 1))
            cluster.pre_stop(ordinal)
            with connect([cluster.pods[ordinal]]) as client:
                assert client.status().leader_id != f"tallystick-{ordinal}"
            cluster.pods[ordinal].stop()
            cluster.delete(ordinal)
            cluster.start(ordinal, named=False)
            cluster.wait_logged("node_started", ordinal)
            cluster.publish(ordinal)
            cluster.wait_ready()
    assert not any(pod.main.events("cluster_joined") for pod in cluster.pods.values())
    assert_all_have_the_data(cluster)


@pytest.mark.long
def test_nodes_and_clients_keep_looking_up_a_missing_name(network: Network) -> None:
    members = ["--member=a=127.0.0.1:7421,127.0.0.1:7420", "--member=b=peer.test:7421,peer.test:7420"]
    addresses = ["--client-address=127.0.0.1:7420", "--peer-address=127.0.0.1:7421"]
    container = Container(network, "a", {}, {})
    container.start("tallystick", "serve", "--node-id=a", "--data-folder=a", "--no-contexts", *addresses, *members)
    container.start("tallystick", "member", "list", "--endpoints=node.test:7420", "--timeout=600")
    # With the growing waits of gRPC, one channel sends fewer queries in the time that `wait` allows.
    until_sync(lambda: network.misses.count("node.test") > 28, "the client has looked it up often", within_s=WITHIN_S)
    until_sync(lambda: network.misses.count("peer.test") > 28, "the node has looked it up often", within_s=WITHIN_S)


@pytest.mark.long
def test_with_tls_a_backup_goes_to_s3_and_is_restored(network: Network) -> None:
    cluster = Kubernetes(network, render_own(network.folder, "s3"))
    issue_certificates(cluster)
    s3 = Container(network, "s3", {}, {})
    s3.start("moto_server", "--host", s3.address, "--port", "9000")
    until_sync(lambda: s3.answers(9000, "/"), "S3 answers", within_s=WITHIN_S)
    assert s3.answers(9000, "/agents", method="PUT")
    command = documented("kubernetes", "secret generic tallystick-s3")
    words = shlex.split(command.replace("https://s3.example.com", f"http://{s3.address}:9000"))
    secret = dict(word.split("=", 2)[1:] for word in words if word.startswith("--from-literal="))
    cluster.secrets["tallystick-s3"] = secret | {"AWS_EC2_METADATA_DISABLED": "true"}

    cluster.start(0, 1, 2)
    cluster.wait_ready()
    with pytest.raises(AssertionError, match="lacks the right"):
        cluster.pods[0].run("tallystick", "context", "create", "plan")
    as_operator(cluster, documented("kubernetes", "access apply").replace("deploy/", f"{ROOT}/deploy/"))
    as_operator(cluster, "tallystick context create plan")
    assert "leader" in cluster.exec_documented("tallystick status")
    cluster.pre_stop(0)
    assert "s3://agents/backups/prod-" in cluster.run_job("CronJob", "tallystick-backup")
    cluster.delete(0, 1, 2, volume=True)
    restore(cluster, "s3")
    assert "plan" in as_operator(cluster, "tallystick context list")

    cluster.start(7)  # the certificate does not name it
    until_sync(
        lambda: "does not contain the name" in str(cluster.pods[7].main.events("waiting_for_members")),
        "it is refused",
        within_s=WITHIN_S,
    )
    assert "tallystick-7" not in cluster.pods[0].run("tallystick", "member", "list", "--json")


def as_operator(cluster: Kubernetes, command: str) -> str:
    mounts = {"/etc/tallystick": cluster.network.folder / "tallystick-operator-tls"}
    files = {"ca": "ca.crt", "cert": "tls.crt", "key": "tls.key"}
    variables = {f"TALLYSTICK_TLS_{name.upper()}": f"/etc/tallystick/{file}" for name, file in files.items()}
    variables["TALLYSTICK_ENDPOINTS"] = "tallystick:7420"
    return Container(cluster.network, "operator", variables, mounts).run(*shlex.split(command))


def issue_certificates(cluster: Kubernetes) -> None:
    """Write the Secret of each Certificate, as cert-manager does with the CA of the page."""
    folder = cluster.network.folder
    subprocess.run(shlex.split(documented("kubernetes", "openssl req")), cwd=folder, check=True)
    usages = {"server auth": "serverAuth", "client auth": "clientAuth"}
    for spec in (each["spec"] for each in cluster.manifests.values() if each["kind"] == "Certificate"):
        secret = folder / spec["secretName"]
        secret.mkdir()
        (secret / "ca.crt").write_bytes((folder / "ca.crt").read_bytes())
        command = (
            "openssl req -x509 -CA ca.crt -CAkey ../ca.key -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc "
            f"-keyout tls.key -out tls.crt -subj /CN={spec['commonName']} -addext basicConstraints=CA:FALSE "
            f"-addext subjectAltName={','.join(f'DNS:{name}' for name in spec['dnsNames'])} "
            f"-addext extendedKeyUsage={','.join(usages[usage] for usage in spec['usages'] if usage in usages)}"
        )
        subprocess.run(command.split(), cwd=secret, check=True)
