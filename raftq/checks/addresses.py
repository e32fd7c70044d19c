"""Finds the advertised client addresses that do not work, for `raftq cluster check`.

A client whose URL names one node needs the others' addresses once that node is lost. Behind NAT or a
proxy, an address may work for other clients than this one. So a failure is only a note, unless nothing
suggests a translation.
"""

from collections.abc import Iterator

from raftq.base.process_names import split_process_name
from raftq.base.text.plurals import abridged
from raftq.checks.facts import AddressTrial, Facts, Missing, known
from raftq.checks.remedies import RESTART, Remedies
from raftq.checks.report import SHOWN_MAX, Finding, Risk


def dead_address(facts: Facts, remedies: Remedies) -> Iterator[Risk]:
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
