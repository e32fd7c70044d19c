"""The blocking form of `ClusterAdmin`."""

from collections.abc import Callable, Iterable

from raftq.client.blocking.bridge import Bridge
from raftq.client.blocking.docstrings import documented_by
from raftq.client.scaling import ClusterAdmin, Map
from raftq.parsing import Duration


@documented_by(ClusterAdmin)
class BlockingClusterAdmin:
    """`Client.cluster`. See `ClusterAdmin`; `on_progress` runs on the client's own thread."""

    def __init__(self, bridge: Bridge, admin: ClusterAdmin) -> None:
        self._bridge = bridge
        self._admin = admin

    def rebalance(self, *, dry_run: bool = False) -> Map:
        return self._bridge.run(self._admin.rebalance(dry_run=dry_run))

    def drain(self, name: str, *, cancel: bool = False, dry_run: bool = False) -> Map:
        return self._bridge.run(self._admin.drain(name, cancel=cancel, dry_run=dry_run))

    def remove(self, name: str, *, dry_run: bool = False) -> Map:
        return self._bridge.run(self._admin.remove(name, dry_run=dry_run))

    def transfer(self, group: int, name: str, *, dry_run: bool = False) -> Map:
        return self._bridge.run(self._admin.transfer(group, name, dry_run=dry_run))

    def what_if(self, *names: str) -> Map:
        return self._bridge.run(self._admin.what_if(*names))

    def abandon(
        self, *groups: int, all_lost: bool = False, lost: Iterable[str] = (), dry_run: bool = False
    ) -> Map:
        return self._bridge.run(
            self._admin.abandon(*groups, all_lost=all_lost, lost=lost, dry_run=dry_run)
        )

    def configure(
        self,
        *,
        replication_factor: int | None = None,
        down_timeout: Duration | None = None,
        max_moves: int | None = None,
        auto_rebalance: bool | None = None,
        groups: int | None = None,
        dry_run: bool = False,
    ) -> Map:
        return self._bridge.run(
            self._admin.configure(
                replication_factor=replication_factor,
                down_timeout=down_timeout,
                max_moves=max_moves,
                auto_rebalance=auto_rebalance,
                groups=groups,
                dry_run=dry_run,
            )
        )

    def wait(
        self, name: str | None = None, *, on_progress: Callable[[Map], None] | None = None
    ) -> None:
        self._bridge.run(self._admin.wait(name, on_progress=on_progress))
