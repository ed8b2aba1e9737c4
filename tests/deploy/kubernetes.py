"""Renders the manifests, and does with them what a StatefulSet, a kubelet and the cluster's DNS would do."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Any, Final

import yaml

from tests.deploy.containers import ROOT, WITHIN_S, Container, Network, connect, documented
from tests.wait import until_sync

MANIFESTS: Final = ROOT / "deploy" / "kubernetes"
type Manifest = dict[str, Any]
type Manifests = dict[tuple[str, str], Manifest]


def render(folder: Path) -> Manifests:
    """Return the objects of a kustomization by kind and name."""
    text = subprocess.check_output(["kubectl", "kustomize", folder], text=True)
    return {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(text)}


def render_own(folder: Path, *components: str, cluster_id: str = "prod") -> Manifests:
    """Render the kustomization that the page has its readers write."""
    page = (ROOT / "docs" / "operations" / "kubernetes.md").read_text()
    own = yaml.safe_load(re.findall(r"```yaml\n(.*?)```", page, re.DOTALL)[0].replace("=prod", f"={cluster_id}"))
    own["components"] = [f"../deploy/kubernetes/components/{name}" for name in components]
    if not (folder / "prod").exists():
        shutil.copytree(MANIFESTS, folder / "deploy" / "kubernetes")
        (folder / "prod").mkdir()
    (folder / "prod" / "kustomization.yaml").write_text(yaml.safe_dump(own))
    return render(folder / "prod")


def pod_template(workload: Manifest) -> Manifest:
    return workload["spec"].get("jobTemplate", workload)["spec"]["template"]


def _expand(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)


class Kubernetes:
    """One namespace. Volumes, also those of Secrets, are folders by their names.

    Attributes:
        secrets: variables by the name of their Secret.
    """

    def __init__(self, network: Network, manifests: Manifests) -> None:
        self.network = network
        self.manifests = manifests
        self.pods: dict[int, Container] = {}
        self.secrets: dict[str, dict[str, str]] = {}
        self._namespace = self._set["metadata"]["namespace"]
        self._domain = f"{self._namespace}.svc.cluster.test"
        network.search(f"{self._domain} svc.cluster.test cluster.test")

    @property
    def _set(self) -> Manifest:
        return self.manifests["StatefulSet", "tallystick"]

    @property
    def _node(self) -> Manifest:
        return pod_template(self._set)["spec"]["containers"][0]

    def name(self, ordinal: int) -> str:
        return f"tallystick-{ordinal}.{self._set['spec']['serviceName']}.{self._domain}"

    def start(self, *ordinals: int, named: bool = True) -> None:
        """Create pods, each with a new address."""
        for ordinal in ordinals:
            self.pods[ordinal] = self._start(self._set, f"tallystick-{ordinal}")
            if named:
                self.publish(ordinal)

    def publish(self, ordinal: int) -> None:
        self.network.names[self.name(ordinal)] = [self.pods[ordinal].address]

    def pre_stop(self, ordinal: int) -> None:
        self.pods[ordinal].run(*self._node["lifecycle"]["preStop"]["exec"]["command"])

    def delete(self, *ordinals: int, volume: bool = False) -> None:
        """Kill pods if they still run, and take their names."""
        for ordinal in ordinals:
            self.pods.pop(ordinal).kill()
            self.network.names.pop(self.name(ordinal), None)
        for ordinal in ordinals if volume else ():
            shutil.rmtree(self.network.folder / f"data-tallystick-{ordinal}")

    def probe(self, ordinal: int, kind: str) -> bool:
        pod, request = self.pods[ordinal], self._node[f"{kind}Probe"]["httpGet"]
        assert pod.main.popen.poll() is None, f"pod {ordinal} has ended"
        (port,) = (port["containerPort"] for port in self._node["ports"] if port["name"] == request["port"])
        return pod.answers(port, request["path"])

    def wait_ready(self) -> None:
        """Wait until all pods are ready, and make the clients' Service lead to them."""
        until_sync(
            lambda: all(self.probe(ordinal, "readiness") for ordinal in self.pods),
            "all pods are ready",
            within_s=WITHIN_S,
        )
        self.network.names[f"tallystick.{self._domain}"] = [pod.address for pod in self.pods.values()]

    def wait_logged(self, event: str, *ordinals: int) -> None:
        until_sync(
            lambda: all(self.pods[ordinal].main.events(event) for ordinal in ordinals),
            f"{ordinals} log {event}",
            within_s=WITHIN_S,
        )

    def exec_documented(self, part: str) -> str:
        """Run the page's `kubectl exec` command that contains `part`."""
        kubectl, _, command = documented("kubernetes", part).partition(" -- ")
        ordinal = int(kubectl.removeprefix("kubectl -n tallystick exec tallystick-"))
        return self.pods[ordinal].run(*shlex.split(command))

    def run_job(self, kind: str, name: str) -> str:
        return self._start(self.manifests[kind, name], name).main.output()

    def voters(self) -> list[int]:
        """Return the ordinals of the members, which must all be voters."""
        with connect(list(self.pods.values())) as client:
            members = client.members.list()
        assert not any(member.is_learner for member in members)
        return [int(member.node_id.removeprefix("tallystick-")) for member in members]

    def _start(self, workload: Manifest, name: str) -> Container:
        spec = pod_template(workload)["spec"]
        (container,) = spec["containers"]
        claims = [claim["metadata"]["name"] for claim in workload["spec"].get("volumeClaimTemplates", ())]
        volumes = {claim: f"{claim}-{name}" for claim in claims}
        for volume in spec["volumes"]:
            match volume:
                case {"persistentVolumeClaim": {"claimName": source}} | {"secret": {"secretName": source}}:
                    volumes[volume["name"]] = source
                case {"emptyDir": _}:
                    volumes[volume["name"]] = f"{volume['name']}-{name}"
        mounts = {each["mountPath"]: self.network.folder / volumes[each["name"]] for each in container["volumeMounts"]}
        variables = self._variables(container, name)
        pod = Container(self.network, name, variables, mounts)
        pod.main = pod.start("tallystick", *(_expand(argument, variables) for argument in container["args"]))
        return pod

    def _variables(self, container: Manifest, name: str) -> dict[str, str]:
        variables: dict[str, str] = {}
        for source in container["envFrom"]:
            if "configMapRef" in source:
                variables |= self.manifests["ConfigMap", source["configMapRef"]["name"]]["data"]
            elif source["secretRef"]["name"] in self.secrets or not source["secretRef"].get("optional"):
                variables |= self.secrets[source["secretRef"]["name"]]
        fields = {"metadata.name": name, "metadata.namespace": self._namespace}
        for each in container["env"]:
            value = each["value"] if "value" in each else fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
            variables[each["name"]] = _expand(value, variables)
        return variables
