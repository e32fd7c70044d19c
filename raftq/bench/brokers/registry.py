"""The brokers that raftq can be compared with, and how their programs come here."""

import os
import shlex
import subprocess
from collections.abc import Callable
from typing import Final

from raftq.bench.brokers.kafka import Kafka, SyncedKafka
from raftq.bench.brokers.nats import Nats
from raftq.bench.brokers.nats_new import NewNats, SyncedNats
from raftq.bench.brokers.ours_wire import WireRaftq
from raftq.bench.brokers.peer import Peer, program
from raftq.bench.brokers.rabbitmq import NewRabbitMQ, RabbitMQ
from raftq.bench.brokers.redis import Redis
from raftq.bench.brokers.syncobj import PySyncObj
from raftq.errors import InvalidArgument

PEERS: Final[dict[str, type[Peer]]] = {
    peer.name: peer
    for peer in (
        RabbitMQ,
        NewRabbitMQ,
        Nats,
        NewNats,
        SyncedNats,
        Redis,
        Kafka,
        SyncedKafka,
        PySyncObj,
        WireRaftq,
    )
}


def provide(peers: list[type[Peer]], *, install: bool, announce: Callable[[str], None]) -> None:
    """See that the brokers' programs are here: one command for Debian's packages, one for each release.

    Raises: InvalidArgument when they are not, with the commands that install them.
    """
    lacking = [peer for peer in peers if peer.missing()]
    if not lacking:
        return
    packages = [peer.package for peer in lacking if peer.package]
    commands = [("apt-get", "install", "--yes", *packages)] if packages else []
    commands += dict.fromkeys(peer.fetching() for peer in lacking if not peer.package)
    ways = f"{'as root' if packages else 'run'}: {' && '.join(map(shlex.join, commands))}"
    if not install:
        missing = ", ".join(dict.fromkeys(name for peer in lacking for name in peer.missing()))
        raise InvalidArgument(f"not installed: {missing}; {ways} (or add --install)")
    if packages and os.geteuid():
        raise InvalidArgument(f"--install needs root; {ways}")
    for command in commands:
        announce(shlex.join(command))
        program(command[0])
        if subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode:  # noqa: S603
            raise InvalidArgument(f"{shlex.join(command)} failed; see above")
    provide(peers, install=False, announce=announce)
