"""Records what a client said about itself in its HELLO, so that its connection sends only what it can read."""

from raftq.base.wire import handshake


class ClientProfile:
    """A client's name, and the features that it has asked for. Before the login it has none."""

    def __init__(self, hello: handshake.Hello | None = None) -> None:
        self.process_name = ""
        """The host and process that it claims to be, if any."""
        if hello is not None and hello.host and hello.pid is not None:
            self.process_name = f"{hello.host} (pid {hello.pid})"
        features = () if hello is None else hello.features
        self.takes_forwarded_flag = handshake.FORWARDED_REPLIES in features
        self.takes_skipped_flag = handshake.SKIPPED in features
        self.takes_removed = handshake.REMOVED in features
        self.takes_alerts = handshake.ALERTS in features
        self.takes_checksums = handshake.ROUTES in features
        self.takes_reports = handshake.PROGRESS in features
