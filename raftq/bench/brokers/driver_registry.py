"""Lists the brokers that `raftq bench compare` can measure beside raftq, and installs their programs."""

import os
import shlex
import subprocess
from collections.abc import Callable, Sequence
from typing import Final

from raftq.bench.brokers.driver import Driver, program
from raftq.bench.brokers.elasticmq import ElasticMQ
from raftq.bench.brokers.kafka import Kafka, SyncedKafka
from raftq.bench.brokers.nats import Nats, NewNats, SyncedNats
from raftq.bench.brokers.rabbitmq import NewRabbitMQ, RabbitMQ
from raftq.bench.brokers.raftq_wire import WireRaftq
from raftq.bench.brokers.redis import Redis
from raftq.bench.brokers.syncobj import PySyncObj
from raftq.errors import InvalidArgument

PEERS: Final[dict[str, type[Driver]]] = {
    broker.name: broker
    for broker in (RabbitMQ, NewRabbitMQ, Nats, NewNats, SyncedNats, Redis, Kafka, SyncedKafka, PySyncObj, WireRaftq)
}


def provide(peers: Sequence[type[Driver | ElasticMQ]], *, install: bool, announce: Callable[[str], None]) -> None:
    """Check that the brokers are installed. With `install`, run the commands that install them.

    Raises: InvalidArgument if one is missing, with those commands.
    """
    lacking = [broker for broker in peers if broker.missing()]
    if not lacking:
        return
    packages = [broker.package for broker in lacking if broker.package]
    commands = [("apt-get", "install", "--yes", *packages)] if packages else []
    commands += dict.fromkeys(broker.install_command() for broker in lacking if not broker.package)
    ways = f"{'as root' if packages else 'run'}: {' && '.join(map(shlex.join, commands))}"
    if not install:
        missing = ", ".join(dict.fromkeys(name for broker in lacking for name in broker.missing()))
        raise InvalidArgument(f"not installed: {missing}; {ways} (or add --install)")
    if packages and os.geteuid():
        raise InvalidArgument(f"--install needs root; {ways}")
    for command in commands:
        announce(shlex.join(command))
        program(command[0])
        if subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode:  # noqa: S603
            raise InvalidArgument(f"{shlex.join(command)} failed; see above")
    provide(peers, install=False, announce=announce)
