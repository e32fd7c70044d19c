"""Tells which nodes share a host, so that placement can spread a group's replicas over machines."""

from ipaddress import ip_address


def host_of(peer: str) -> str:
    """Return the host of a node with this peer address, `HOST:PORT`.

    The host is taken as written: names are not resolved, so two names of one machine are two hosts.
    An IPv6 address may lack its brackets, as it does in the cluster's status.
    """
    host = peer.rpartition(":")[0]
    return host.removeprefix("[").removesuffix("]")


def is_loopback(host: str) -> bool:
    """Return whether only its own machine reaches this host, as far as its spelling tells."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
