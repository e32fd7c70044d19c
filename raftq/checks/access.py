"""Finds the risks of ports, certificates and logins, for `raftq cluster check`.

Each public function is a rule in `assess.RULES`, and yields a `Risk` for each problem that it finds.
"""

import shlex
from collections.abc import Iterator

from raftq.base.limits import SECOND
from raftq.base.placement.hosts import host_of
from raftq.base.security.expiry import TOKEN_WARNING_SECONDS
from raftq.base.security.scram import TOKEN_LOGIN
from raftq.base.text.plurals import abridged
from raftq.base.wire import operations as ops
from raftq.checks.facts import Facts, Missing, known
from raftq.checks.remedies import RESTART, Remedies, variable
from raftq.checks.report import SHOWN_MAX, Risk, time_text
from raftq.checks.thresholds import CERTIFICATE_WARNING_SECONDS, REFUSED_LOGINS


def open_port(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    if facts.status["secured"]:
        return
    # An exposed node listens beyond loopback.
    if names := [name for name, node in facts.nodes.items() if node["exposed"]]:
        text = (
            f"Anyone who can connect to {abridged(names, SHOWN_MAX)} can read and delete every queue. "
            "Require a login of every client:"
        )
        yield Risk(text, remedies.raftq("user create admin"))  # The text, and a command to run.
    facts.require_nodes()  # Raises `Unknown` if a node is missing: the rule has not passed then.


def no_tls(facts: Facts, _remedies: Remedies) -> Iterator[Risk]:
    names = [
        name
        for name, node in facts.nodes.items()
        if node["exposed"] and not (node["tls"] and node["tls"]["is_required"])
    ]
    if names:
        text = (
            f"Plain text is accepted beyond loopback by {abridged(names, SHOWN_MAX)}, so others can read "
            "messages or pose as a node."
        )
        if any(node["tls"] for node in facts.nodes.values()):
            # Another `tls init` would make a CA that the nodes with certificates do not trust.
            advice = (
                "Once every node and client uses TLS, give each node --tls-cert and no --tls-mode, and run in turn:"
            )
            yield Risk(f"{text} {advice}", RESTART)
        else:
            advice = "Restart all nodes together with the options that this prints, and change the clients:"
            yield Risk(f"{text} {advice}", _tls_init("certs", facts))
    facts.require_nodes()


def _tls_init(directory: str, facts: Facts) -> str:
    clients = (host_of(node["client"]) for node in facts.status["nodes"] if node["client"])
    hosts = ",".join(sorted({*facts.hosts.values(), *clients}))
    return f"raftq tls init {directory} --hosts {shlex.quote(hosts)}"


def certificate_expiring(facts: Facts, _remedies: Remedies) -> Iterator[Risk]:
    now = known(facts.cluster)["now"]  # `known` raises `Unknown` for a missing value.
    soon = now + CERTIFICATE_WARNING_SECONDS * SECOND
    expiring = {name: tls for name, node in facts.nodes.items() if (tls := node["tls"]) and tls["expires_at"] < soon}
    if expiring:
        first = min(tls["expires_at"] for tls in expiring.values())
        text = f"A certificate of {abridged(list(expiring), SHOWN_MAX)} {_expiry(first, now)}."
        if any((tls["ca_expires_at"] or soon) < soon for tls in expiring.values()):
            advice = (
                "Its CA is ending, so run this, with any other names that clients dial. Append the new ca.pem "
                "to the CA file of every node and client, and then copy node.pem and node.key to the nodes:"
            )
            yield Risk(f"{text} {advice}", _tls_init("new-certs", facts))
        else:
            yield _renew(text)
    facts.require_nodes()


def certificate_unusable(facts: Facts, _remedies: Remedies) -> Iterator[Risk]:
    stale = [name for name, node in facts.nodes.items() if node["tls"] and node["tls"]["is_stale"]]
    if stale:
        names = abridged(stale, SHOWN_MAX)
        yield _renew(f"The TLS files of {names} are unusable, and the old ones last only until a restart.")
    facts.require_nodes()


def _renew(text: str) -> Risk:
    advice = "Set CERTS to the directory with ca.key, run this, and copy node.pem and node.key to the nodes:"
    return Risk(f"{text} {advice}", f"raftq tls renew {variable('CERTS')}")


def token_expiring(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    cluster = known(facts.cluster)
    now = cluster["now"]
    refused = {name for _, name in _refused_logins(facts)}
    for token in sorted(cluster["tokens"], key=lambda each: each["expires_at"]):
        if token["expires_at"] - now >= TOKEN_WARNING_SECONDS * SECOND:
            break
        if token["expires_at"] <= now and TOKEN_LOGIN + token["id"] in refused:
            continue  # `login_refused` reports it, with its program's host.
        text = _token_expiry(token, now)
        create = remedies.raftq("user token create --expires-in 90d", token["user"])
        if token["expires_at"] <= now:
            advice = "If it is out of use, revoke it. Otherwise give its program a new one:"
            yield Risk(f"{text} {advice}", create)
        else:
            revoke = remedies.raftq("user token revoke", token["id"])
            advice = "Replace it. To avoid an outage, give its program the new one between these two commands:"
            yield Risk(f"{text} {advice}", f"{create} && {revoke}")


def _token_expiry(token: ops.TokenRow, now: int) -> str:
    return f"Token {token['id']} of user {token['user']} {_expiry(token['expires_at'], now)}."


def _expiry(expires_at: int, now: int) -> str:
    return f"{'expires' if expires_at > now else 'expired'} on {time_text(expires_at)}"


def login_refused(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    for host, name in _refused_logins(facts):
        text = (
            f"A program on {host}, such as a gateway, has repeatedly failed to log in {_login(name)} in "
            f"the last {ops.RECENT_LOGIN_US // SECOND} s."
        )
        if not isinstance(facts.cluster, Missing):
            for token in facts.cluster["tokens"]:
                if TOKEN_LOGIN + token["id"] == name:
                    text += f" {_token_expiry(token, facts.cluster['now'])}"
        advice = "If it is yours, set ACCOUNT to its user, and give it this token:"
        yield Risk(f"{text} {advice}", remedies.raftq(f"user token create {variable('ACCOUNT')}"))
    facts.require_nodes()


def _refused_logins(facts: Facts) -> Iterator[tuple[str, str]]:
    """Yield the host and the login name of each program that keeps being refused."""
    attempts: dict[tuple[str, str], list[ops.RecentLogin]] = {}
    for node in facts.nodes.values():
        for login in node["logins"]:
            attempts.setdefault((login["host"], login["name"]), []).append(login)
    for (host, name), logins in sorted(attempts.items()):
        latest = min(logins, key=lambda login: login["age_us"])
        # One attempt may try every node, so their counts are not added up.
        if latest["refusals"] and max(login["refusals"] for login in logins) >= REFUSED_LOGINS:
            yield host, name


def _login(name: str) -> str:
    if name.startswith(TOKEN_LOGIN):
        return f"with token {name.removeprefix(TOKEN_LOGIN)!r}"
    return f"as {name!r}" if name else "without credentials"
