"""The address of a node or a listener, for clients and servers alike."""

from typing import Final, NamedTuple

DEFAULT_PORT: Final = 7400
"""The port on which a node serves clients."""
GATEWAY_PORT: Final = 9324
"""The port on which a gateway serves HTTP."""


class Address(NamedTuple):
    """A host name or IP literal, and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"
