"""Two nodes on a bridge, inside namespaces that end with this process and leave the machine's network as it is."""

import os
import subprocess
import sys
from dataclasses import dataclass

INSIDE = "INSIDE_NODES_NETWORK"
BRIDGE = "10.77.0.1"


@dataclass(frozen=True)
class Node:
    number: int

    @property
    def name(self) -> str:
        return f"node-{self.number}"

    @property
    def ip(self) -> str:
        return f"10.77.0.{10 + self.number}"

    def command(self, command: list[str]) -> list[str]:
        """Engines take processes with the same name or shared memory for neighbours, so a node has its own."""
        prepare = f'mount -t tmpfs tmpfs /dev/shm && hostname {self.name} && exec "$@"'
        return ["ip", "netns", "exec", self.name, "unshare", "--uts", "--ipc", "sh", "-c", prepare, "sh", *command]


NODES = (Node(0), Node(1))


def enter(python: str) -> None:
    """Runs this program again with `python`, in new namespaces. There it sets the network up, and returns."""
    if INSIDE not in os.environ:
        os.environ[INSIDE] = "1"
        as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
        os.execvp("unshare", ["unshare", *as_root, "--net", "--mount", python, *sys.orig_argv[1:]])

    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
    ip("link set lo up", "link add bridge0 type bridge", f"addr add {BRIDGE}/24 dev bridge0", "link set bridge0 up")
    for node in NODES:
        inside = f"-netns {node.name}"
        ip(
            f"netns add {node.name}",
            f"link add {node.name} type veth peer name eth0 netns {node.name}",
            f"link set {node.name} master bridge0 up",
            f"{inside} link set lo up",
            f"{inside} addr add {node.ip}/24 dev eth0",
            f"{inside} link set eth0 up",
        )


def ip(*commands: str) -> None:
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)
