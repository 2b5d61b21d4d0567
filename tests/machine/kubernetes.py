"""Kubernetes with one machine. The guest runs the kubelet, containerd and CoreDNS, and the host the control plane."""

import json
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from quorumcache.net.serving.http_server import free_ports
from tests.machine.disks import BUILT, kubernetes_disk, shell
from tests.machine.guest import Guest, running, until

PROGRAMS = BUILT / "programs/bin"
#: The API server connects to the machine's name. On the host, this one leads to the forwarded port.
MACHINE = "localhost"
VOLUMES = [f"volume-{number}" for number in range(5)]
_GUEST_ADDRESS = "10.0.2.15"

_CONTAINERD = """
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:first"
cni.bin_dir = "/usr/lib/cni"
"""
# Names are cached for 30 s, as in a cluster from kubeadm.
_COREDNS = f"""
. {{
    bind {_GUEST_ADDRESS}
    kubernetes cluster.local {{
        kubeconfig /root/kubeconfig guest
        ttl 30
    }}
    cache 30
}}
"""
# Each new pod gets the next address.
_BRIDGE = {"type": "bridge", "isDefaultGateway": True, "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}}


class Kubernetes:
    """Runs an operator's commands in `directory`, with `kubectl` and `quorumcache`."""

    def __init__(self, directory: Path, guest: Guest) -> None:
        self.directory, self.guest = directory, guest
        self.environment = {
            "PATH": f"{PROGRAMS}:{Path(sys.executable).parent}:{os.defpath}",
            "HOME": str(directory),
            "KUBECONFIG": str(directory / "kubeconfig"),
        }

    def attempt(self, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run `script`, until a command fails."""
        command = ["bash", "-euo", "pipefail", "-c", script]
        options = {"cwd": self.directory, "env": self.environment, "capture_output": True, "text": True}
        return subprocess.run(command, input=stdin, check=False, **options)

    def run(self, script: str, stdin: str = "") -> str:
        """Return the output of `script`, which has to succeed."""
        print(f"{time.strftime('%X')} $ {script.strip()}", flush=True)
        done = self.attempt(script, stdin)
        print(done.stdout[-3000:], end="", flush=True)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def pods(self, namespace: str) -> dict[str, Any]:
        """Return the pods of `namespace` by their names."""
        done = self.attempt(f"kubectl get pods --namespace {namespace} --output json")
        assert done.returncode == 0, done.stderr
        return {pod["metadata"]["name"]: pod for pod in json.loads(done.stdout)["items"]}


@contextmanager
def kubernetes(directory: Path) -> Iterator[Kubernetes]:
    """Start an empty cluster with `VOLUMES`."""
    api, kubelet, etcd, etcd_peer = free_ports(4)
    with ExitStack() as stack:
        _write_credentials(directory, api)
        for name, options in _control_plane(api, etcd, etcd_peer).items():
            log = stack.enter_context((directory / f"{name}.log").open("w"))
            stack.enter_context(running([PROGRAMS / name, *options.split()], cwd=directory, stdout=log, stderr=log))
        guest = stack.enter_context(Guest(kubernetes_disk(), directory, serves=[kubelet], uses=[api]))
        cluster = Kubernetes(directory, guest)
        _join(guest, kubelet)
        until(lambda: not cluster.attempt(f"kubectl wait --for=condition=Ready node/{MACHINE}").returncode)
        for name in VOLUMES:
            cluster.run("kubectl create --filename -", json.dumps(_volume(name)))
        yield cluster


def _write_credentials(directory: Path, api: int) -> None:
    shell(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=api "
        "-addext subjectAltName=IP:127.0.0.1 -keyout api.key -out api.crt 2> openssl.log",
        directory,
    )
    token = secrets.token_hex()
    (directory / "tokens").write_text(f"{token},operator,operator,system:masters\n")
    server = {"server": f"https://127.0.0.1:{api}", "certificate-authority": "api.crt"}
    settings = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "guest", "cluster": server}],
        "users": [{"name": "operator", "user": {"token": token}}],
        "contexts": [{"name": "guest", "context": {"cluster": "guest", "user": "operator"}}],
        "current-context": "guest",
    }
    (directory / "kubeconfig").write_text(json.dumps(settings))


def _control_plane(api: int, etcd: int, etcd_peer: int) -> dict[str, str]:
    """Return the options of each program. They listen only on the loopback."""
    store, peer = f"http://127.0.0.1:{etcd}", f"http://127.0.0.1:{etcd_peer}"
    controller = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
    return {
        "etcd": f"--listen-client-urls {store} --advertise-client-urls {store} --listen-peer-urls {peer} "
        f"--initial-advertise-peer-urls {peer} --initial-cluster default={peer} --unsafe-no-fsync",
        "kube-apiserver": f"--etcd-servers {store} --bind-address 127.0.0.1 --secure-port {api} "
        "--advertise-address 127.0.0.1 --endpoint-reconciler-type none --service-cluster-ip-range 10.96.0.0/24 "
        "--tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens --authorization-mode RBAC "
        "--service-account-issuer test --service-account-key-file api.crt --service-account-signing-key-file api.key "
        "--kubelet-preferred-address-types Hostname "
        "--feature-gates SizeBasedListCostEstimate=false",  # That feature needs a later etcd.
        # By the host's clock, the kubelet reports late.
        "kube-controller-manager": f"{controller} --node-monitor-grace-period 1h --flex-volume-plugin-dir plugins",
        "kube-scheduler": controller,
    }


def _join(guest: Guest, port: int) -> None:
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "port": port,
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [_GUEST_ADDRESS],
        "clusterDomain": "cluster.local",
    }
    files = {
        "kubelet.json": json.dumps(kubelet),
        "Corefile": _COREDNS,
        "/etc/containerd/config.toml": _CONTAINERD,
        "/etc/cni/net.d/pods.conflist": json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [_BRIDGE]}),
    }
    files |= {name: (guest.directory / name).read_text() for name in ("kubeconfig", "api.crt")}
    for path, text in files.items():
        guest.run(f"install -D /dev/stdin {path}", text)
    guest.run(f"""
        date --set @{time.time()}
        mkdir {" ".join(f"/mnt/{name}" for name in VOLUMES)}
        systemctl restart containerd
        ctr --namespace k8s.io images import images.tar
        systemd-run --unit coredns coredns -conf /root/Corefile
        systemd-run --unit kubelet kubelet --config /root/kubelet.json --kubeconfig /root/kubeconfig \\
            --hostname-override {MACHINE} --node-ip {_GUEST_ADDRESS}
    """)


def _volume(name: str) -> dict[str, Any]:
    """Return a local volume. Unlike a hostPath, it belongs to root until the kubelet applies the pod's `fsGroup`."""
    here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [MACHINE]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name},
        "spec": {
            "capacity": {"storage": "10Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": f"/mnt/{name}"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
        },
    }
