"""Redis as its guide sets it up: a master, two replicas and three Sentinels, with mutual TLS."""

import subprocess
from pathlib import Path

from loadtest.harness.deployment import HOSTS
from loadtest.harness.processes import Server

REDIS_PORT = 6379
SENTINEL_PORT = 26379
MASTER = "kvatlas"

COMMON = """
bind {host}
bind-source-addr {host}
# Redis counts only 127.0.0.1 as loopback.
protected-mode no
dir {files}
port 0
tls-port {port}
tls-replication yes
tls-cert-file {certificate}
tls-key-file {key}
tls-ca-cert-file {ca}
"""
# The backlog holds the writes while a killed server is away.
REDIS = """
maxmemory 512mb
maxmemory-policy noeviction
appendonly yes
min-replicas-to-write 1
repl-backlog-size 32mb
"""
SENTINEL = f"""
sentinel monitor {MASTER} {HOSTS[0]} {REDIS_PORT} 2
sentinel down-after-milliseconds {MASTER} 3000
sentinel failover-timeout {MASTER} 10000
"""


class RedisServer(Server):
    """A server or a Sentinel. `folder` has the certificates."""

    def ask(self, command: str) -> str:
        """Empty if there was no answer."""
        host, port = self.address.split(":")
        client = f"redis-cli -h {host} -p {port} --tls --cert tls.crt --key tls.key --cacert ca.crt {command}"
        return subprocess.run(client.split(), cwd=self.folder, capture_output=True, text=True, check=False).stdout

    def is_ready(self) -> bool:
        if self.name.startswith("sentinel"):
            return f"slaves={len(HOSTS) - 1},sentinels={len(HOSTS)}" in self.ask("info sentinel")
        replication = self.ask("info replication")
        return "master_link_status:up" in replication or "state=online" in replication

    def is_master(self) -> bool:
        return "role:master" in self.ask("info replication")


def redis_settings(tls: dict[str, str]) -> dict[str, object]:
    urls = [f"rediss://{host}:{SENTINEL_PORT}" for host in HOSTS]
    return {"store.backend": "redis", "store.redis": {"mode": "sentinel", "master": MASTER, "urls": urls, **tls}}


def redis_servers(folder: Path, tls: dict[str, str]) -> list[Server]:
    def server(name: str, host: str, port: int, lines: str, *flags: str) -> Server:
        files = folder / name
        files.mkdir()
        # Sentinels rewrite these files after a failover.
        configuration = files / "redis.conf"
        configuration.write_text(COMMON.format(host=host, port=port, files=files, **tls) + lines)
        return RedisServer(name, folder, f"{host}:{port}", "/", ["redis-server", str(configuration), *flags], {})

    servers = []
    for number, host in enumerate(HOSTS, start=1):
        replica = "" if number == 1 else f"replicaof {HOSTS[0]} {REDIS_PORT}\n"
        servers += [
            server(f"redis-{number}", host, REDIS_PORT, REDIS + replica),
            server(f"sentinel-{number}", host, SENTINEL_PORT, SENTINEL, "--sentinel"),
        ]
    return servers
