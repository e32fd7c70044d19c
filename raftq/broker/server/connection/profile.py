"""Records what a client said about itself in its HELLO, so that its connection sends only what it can read."""

from raftq.base.wire import handshake
from raftq.base.wire.client_names import ClientIdentity, describe_process


class ClientProfile:
    """A client's name, and the features that it has asked for. Before the login it has none."""

    def __init__(self, hello: handshake.Hello | None = None, address: str = "") -> None:
        process = address
        if hello is not None and hello.host and hello.pid is not None:
            process = describe_process(program=hello.program, host=hello.host, pid=hello.pid)
        name, serial = (hello.name, hello.serial) if hello else (None, 0)
        self.identity = ClientIdentity(name or process, process, serial)
        features = () if hello is None else hello.features
        self.takes_forwarded_flag = handshake.FORWARDED_REPLIES in features
        self.takes_skipped_flag = handshake.SKIPPED in features
        self.takes_removed = handshake.REMOVED in features
        self.takes_jumps = handshake.RELEASE in features
        self.takes_alerts = handshake.ALERTS in features
        self.takes_checksums = handshake.ROUTES in features
        self.takes_reports = handshake.PROGRESS in features
