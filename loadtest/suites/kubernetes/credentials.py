"""The credentials that an operator has edited, through upgrades, rollbacks and a reinstallation."""

import base64
import json
import secrets

from loadtest.suites.kubernetes.cluster import Namespace, require, step, wait_for
from loadtest.suites.kubernetes.release import Release, Version

INDEX = "frontEnd=none"
EXPOSED = f"{INDEX},service.type=NodePort"


def entries(space: Namespace, secret: str) -> dict[str, str]:
    return {name: base64.b64decode(value).decode() for name, value in space.get("secret", secret)["data"].items()}


def replace_token(space: Namespace, secret: str, entry: str) -> dict[str, str]:
    """Returns the Secret's entries after the edit."""
    old, token = entries(space, secret), secrets.token_hex(20)
    changes = {entry: token, "clients": old["clients"].replace(old[entry], token)}
    space.kubectl("patch", "secret", secret, "--patch", json.dumps({"stringData": changes}))
    return old | changes


def keep_credentials(release: Release, first: Version | None = None) -> None:
    """`first` is the version that is installed, and to which the release returns at the end."""
    space = release.space
    release.helm("install", INDEX, version=first)
    edited = {"q-access": replace_token(space, "q-access", "token")}

    def require_unchanged(change: str) -> None:
        step(change)
        for secret, expected in edited.items():
            require(entries(space, secret) == expected, f"{change} has changed {secret}")

    release.helm("upgrade", f"{EXPOSED},access.serviceAccounts.{space.name}/default=ask")
    require_unchanged("an upgrade that adds clients")

    edited["q-access"] = replace_token(space, "q-access", "token")
    edited["q-access-fleet"] = replace_token(space, "q-access-fleet", "peer-token")
    release.helm("upgrade", EXPOSED)
    require_unchanged("a further upgrade")

    space.helm("rollback", "q")
    require_unchanged("a rollback")

    space.helm("uninstall", "q")
    release.helm("install", EXPOSED)
    require_unchanged("a reinstallation")

    release.helm("upgrade", INDEX, version=first)
    require_unchanged("the return to the first chart")


def change_clients(release: Release, first: Version | None = None) -> None:
    space = release.space
    space.kubectl("create", "serviceaccount", "added")
    removed, added = (space.kubectl("create", "token", name).strip() for name in ("default", "added"))

    def status(token: str) -> int:
        return release.ask(release.pods("router")[0], 8090, "/metrics", token)[0]

    release.deploy(f"{INDEX},access.serviceAccounts.{space.name}/default=ask", version=first)
    wait_for("access for the first account", lambda: status(removed) == 200)

    step("the values replace the account, and expose Score")
    release.deploy(f"{EXPOSED},access.serviceAccounts.{space.name}/added=ask")
    scheduler = entries(space, "q-access-fleet")["scheduler-token"]
    wait_for("access for the new clients", lambda: status(added) == status(scheduler) == 200)
    require(status(removed) == 401, "the account that has left the values still has access")
