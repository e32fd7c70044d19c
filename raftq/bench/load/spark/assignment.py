"""What Spark sends to each task. It is part of the task's code, which Spark neither logs nor shows."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from tempfile import NamedTemporaryFile

from raftq.base.addresses import Address
from raftq.bench.load.protocol import Share, Target
from raftq.spark.connection import Connection


@dataclass(frozen=True, repr=False)
class Assignment:
    """The shares of a load, with all that an executor needs to reach the driver and the cluster."""

    shares: Sequence[Share]
    driver: Address
    key: bytes
    """Signs the frames between the driver and the generators."""
    connection: Connection

    @contextmanager
    def share(self, number: int) -> Iterator[Share]:
        """A share whose target needs none of the driver's files and variables."""
        share = self.shares[number]
        options = {**share.target.options, **self.connection.login}
        with ExitStack() as stack:
            if self.connection.tls_ca is not None:
                file = stack.enter_context(NamedTemporaryFile(suffix=".pem", buffering=0))
                file.write(self.connection.tls_ca)
                options["tls_ca"] = file.name
            yield share._replace(target=replace(share.target, options=options))


def connection_of(target: Target) -> Connection:
    """Read the credentials and the CA file on the driver. Raises: InvalidArgument."""
    return Connection.resolve(target.url, tls_ca=target.options.get("tls_ca"), encryption_keys={})
