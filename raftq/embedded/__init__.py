"""raftq inside your own program: one `Node`, or a local `Cluster`.

Embedding changes nothing global in the process: no logging setup, signal handlers or shared metrics.

    node, cluster, lifecycle       the public classes; `testing` has the pytest plugin's cluster
    runtime, thread, process       run a node on the caller's loop, a thread or a child process
    address, tls                   a node's addresses, seeds and certificates
    exposure, shared_security      refuse an open node on a network, and a shared one with other settings
    stored_identity                what a data directory says of its node, before the start
    argument_wording               names the arguments of `Node` in errors and logs
    real_environment               its real clock, disk, network and randomness
    readiness                      readiness, and its log lines
    stop_warning                   the check before a node's stop
    questions                      what an application asks its node, wherever that runs
    admin_port                     health checks and Prometheus metrics
    launcher                       runs nodes as `raftq node` processes, for commands and benchmarks
    offline_recovery               offline tools for data directories
    ledger_file                    an offline tool for ledger files
"""

from importlib import import_module
from typing import TYPE_CHECKING

from raftq.base.platforms import require_posix

require_posix("a raftq node")

if TYPE_CHECKING:
    from raftq.embedded.cluster import BlockingCluster, Cluster
    from raftq.embedded.node import BlockingNode, Node
else:

    def __getattr__(name: str) -> object:
        """Import on first use, so that `address` and the offline tools do not load the server."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        # Now, because importing it in `client()` would stall the nodes on the caller's loop.
        import_module("raftq.client.blocking")
        module = import_module(f"{__name__}.{name.removeprefix('Blocking').lower()}")
        return getattr(module, name)


__all__ = ["BlockingCluster", "BlockingNode", "Cluster", "Node"]


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
