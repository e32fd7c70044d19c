"""Finds the risks in how the nodes are set up, for `raftq cluster check`.

- Machines: nodes on one kernel behind different addresses, data that a reboot erases, and wrong clocks.
- Storage: full disks, and missing or old backups.
- Addresses: advertised client addresses that do not work.
- Access: ports, certificates and logins.
"""

import shlex
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from raftq.base.limits import SECOND
from raftq.base.placement.replica_planner import host_of
from raftq.base.process_names import further_processes, split_process_name
from raftq.base.security.account_rows import TOKEN_WARNING_SECONDS
from raftq.base.security.scram import TOKEN_LOGIN
from raftq.base.text.quantities import abridged, rounded_duration
from raftq.base.wire import operations as ops
from raftq.checks import quorum_risks
from raftq.checks.cluster_facts import AddressTrial, Facts, Missing, Unknown, known
from raftq.checks.fitness_report import (
    BACKUP_OLD_SECONDS,
    CERTIFICATE_WARNING_SECONDS,
    CLOCK_ERROR_US,
    REFUSED_LOGINS,
    RESTART,
    SHOWN_MAX,
    Finding,
    Remedies,
    Risk,
    time_text,
    variable,
)
from raftq.checks.quorum_risks import critical_domains

_SET_CLOCK: Final = "sudo timedatectl set-ntp true"


def disk_full(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    for name, disk in facts.each_disk():
        if disk["is_full"]:
            text = (
                f"The disk of {name} is full, so it refuses messages. Enlarge it or delete other files. "
                "Or set QUEUE to one whose backlog may be discarded, and run:"
            )
            yield Risk(text, remedies.raftq(f"queue purge {variable('QUEUE')}"))


def no_backup(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    if known(facts.cluster)["backup_at"] is None:
        yield _back_up("This cluster has never been backed up.", facts, remedies)


def backup_old(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    cluster = known(facts.cluster)
    backup_at = cluster["backup_at"]
    if backup_at is not None and abs(cluster["now"] - backup_at) > BACKUP_OLD_SECONDS * SECOND:
        yield _back_up(f"The last backup is from {time_text(backup_at)}.", facts, remedies)


def backup_command(facts: Facts, remedies: Remedies) -> str:
    # A directory holds the backups of one cluster, and a restored cluster is another.
    return remedies.raftq("backup create", f"raftq-backups-{facts.status['cluster'][:8]}")


def _back_up(text: str, facts: Facts, remedies: Remedies) -> Risk:
    advice = "Back it up every day, to a disk or bucket that no node uses:"
    return Risk(f"{text} {advice}", backup_command(facts, remedies))


def shared_host(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    """Report the hosts that a group cannot lose. A rebalance helps only where the addresses show them."""
    hidden = _hidden_hosts(facts)
    critical = {
        host
        for quorum in filter(quorum_risks.is_replicated, facts.quorums)
        for host in critical_domains(quorum._replace(obstacles={}, neighbours=None), facts.machines)
    }
    if critical.isdisjoint(hidden):
        yield from quorum_risks.shared_host(facts, remedies)
        return
    shared = " ".join(_one_kernel(names) for names in hidden.values())
    text = f"{shared} Losing one host could stop a group, and placement sees only the addresses."
    # Once each machine has its replicas behind one address, placement spreads them correctly.
    surplus = [name for names in hidden.values() for name in names if facts.hosts[name] != facts.hosts[names[0]]]
    members = [node | {"state": "draining"} if node["name"] in surplus else node for node in facts.status["nodes"]]
    drained = replace(facts, status=facts.status | {"nodes": members})
    if (risk := quorum_risks.too_few_domains("host", facts.hosts, drained, text)) is not None:
        yield risk
        return
    commands = [remedies.raftq("cluster drain --wait", name) for name in surplus]
    commands.append(remedies.raftq("cluster rebalance --wait"))
    yield Risk(f"{text} Keep the replicas of a host behind one address:", " && ".join(commands))


def _hidden_hosts(facts: Facts) -> dict[str, list[str]]:
    """Return the nodes of each host that has several addresses, those that are not draining first."""
    nodes_on: dict[str, list[str]] = {}
    for node in sorted(facts.status["nodes"], key=lambda node: node["state"] == "draining"):
        nodes_on.setdefault(facts.machines[node["name"]], []).append(node["name"])
    return {host: names for host, names in nodes_on.items() if len({facts.hosts[name] for name in names}) > 1}


def _one_kernel(names: list[str]) -> str:
    return f"Nodes {_names(names)} run on one kernel, so they are one host despite their addresses."


def host_notes(facts: Facts) -> Iterator[Finding]:
    """Say where the hosts of the verdict are not the addresses, and where they may not be the machines."""
    for names in list(_hidden_hosts(facts).values())[:SHOWN_MAX]:
        yield Finding("shared_kernel", _one_kernel(names))
    # A node that is down is not counted on, wherever it is.
    unknown = sorted((facts.hosts.keys() & facts.up) - facts.with_known_kernel)
    if unknown and len(set(facts.machines.values())) > 1:
        text = (
            f"The kernel of {_names(unknown)} is unknown. There a host is the peer address as written, "
            "so two names of one machine count as two."
        )
        yield Finding("hosts", text)


def volatile_data(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    for name, machine in facts.machine_facts.items():
        if machine["is_volatile"]:
            text = (
                f"The data directory of {name} is on {machine['file_system']}, so a reboot erases it. "
                "Stop the node, copy the directory to a disk, and start it with that --data."
            )
            if all(map(quorum_risks.is_replicated, facts.quorums)):
                command = remedies.raftq("cluster wait-to-stop", _first_process(name, facts))
                yield Risk(f"{text} First wait until it may stop:", command)
            else:
                yield Risk(f"{text} First back up the cluster:", backup_command(facts, remedies))
    facts.require_nodes()
    unknown = [name for name, each in facts.machine_facts.items() if each["file_system"] is None]
    if unknown:
        raise Unknown(f"The operating system of {_names(unknown)} does not tell the file system.")


def _first_process(name: str, facts: Facts) -> str:
    """Return the name that stands for all the processes that stop together with this one."""
    first, _ = split_process_name(name)
    return first if name in further_processes(first, facts.hosts) else name


def wrong_clock(facts: Facts, _remedies: Remedies) -> Iterator[Risk]:
    """Compare the clocks, which were all read between the two times of `facts.asked`.

    A difference counts only if it is too large wherever in that span the readings fell.
    """
    known(facts.cluster)
    asked = known(facts.asked)
    clocks = {name: machine["clock"] for name, machine in facts.machine_facts.items()}
    allowed = CLOCK_ERROR_US + asked.duration
    # How far each node is from this machine at least.
    offsets = {
        name: clock - min(max(clock, asked.began), asked.began + asked.duration) for name, clock in clocks.items()
    }
    if clocks and max(clocks.values()) - min(clocks.values()) > allowed:
        yield from _disagreeing(facts, clocks, offsets, allowed)
    elif clocks and all(abs(offset) > CLOCK_ERROR_US for offset in offsets.values()):
        text = (
            f"The clock of {_names(list(clocks))} is {_difference(min(offsets.values(), key=abs))} "
            "that of the machine that runs this check. On whichever is wrong, run:"
        )
        yield Risk(text, _SET_CLOCK)
    facts.require_nodes()


def _disagreeing(facts: Facts, clocks: dict[str, int], offsets: dict[str, int], allowed: int) -> Iterator[Risk]:
    """Report the nodes that differ from the one that most hosts agree with. This machine breaks a tie.

    Hosts count instead of nodes, because the processes of one host read one clock.
    """

    def agreement(name: str) -> tuple[int, int]:
        agreeing = (each for each in clocks if abs(clocks[each] - clocks[name]) <= allowed // 2)
        return len({facts.machines[each] for each in agreeing}), -abs(offsets[name])

    reference = max(clocks, key=agreement)
    for name, clock in clocks.items():
        # With half of the allowance, at least one of two nodes that differ by more is named.
        if abs(difference := clock - clocks[reference]) > allowed // 2:
            text = (
                f"The clock of {name} is {_difference(difference)} that of {reference}, so messages can "
                "expire or fall due at the wrong time. On the host that is wrong, run:"
            )
            yield Risk(text, _SET_CLOCK)


def _difference(micros: int) -> str:
    return f"about {rounded_duration(abs(micros) / SECOND)} {'ahead of' if micros > 0 else 'behind'}"


def _names(names: list[str]) -> str:
    return abridged(sorted(names), SHOWN_MAX)


def dead_address(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
    """Finds the advertised client addresses that do not work, for `raftq cluster check`.

    A client whose URL names one node needs the others' addresses once that node is lost. Behind NAT or a
    proxy, an address may work for other clients than this one. So a failure is only a note, unless nothing
    suggests a translation.
    """
    for name, tried in known(facts.addresses).items():
        if _is_dead(name, tried, facts):
            text = (
                f"Node {name} advertises {tried.address} to clients, but listens on port "
                f"{facts.nodes[name]['client_port']}: {tried.failure}. Clients that lack it in their "
                "URL cannot fail over to it. Correct or remove its --advertise, and on its host run:"
            )
            first, _ = split_process_name(name)
            yield Risk(text, f"{remedies.raftq('cluster wait-to-stop', first)} && {RESTART}")


def address_notes(facts: Facts) -> Iterator[Finding]:
    if isinstance(facts.addresses, Missing):
        return
    failed = [
        f"{name} at {tried.address}"
        for name, tried in facts.addresses.items()
        if tried.failure and not _is_dead(name, tried, facts)
    ]
    if failed:
        text = (
            f"This client cannot connect to {abridged(failed, SHOWN_MAX)}, as may be expected behind "
            "NAT or a proxy. A client in its place can fail over only to the addresses in its URL."
        )
        yield Finding("unreachable_address", text)


def _is_dead(name: str, tried: AddressTrial, facts: Facts) -> bool:
    """Whether the port is wrong: the node listens on another, and this client and the peers reach the host."""
    node = facts.nodes.get(name)
    if not tried.failure or node is None:
        return False
    host, port = tried.address
    is_direct = tried.is_host_reached and host == facts.hosts[name]
    return is_direct and node["client_port"] != port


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
