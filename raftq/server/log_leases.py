"""The log leases by which readers keep what they need on this node.

A log lease keeps the entries after an index whole, by lowering compaction's bound, and keeps the files
that were listed under it (`raftq.storage.listings`). All log leases end when the disk is nearly full.

A log lease on all groups, which is an archiver's, survives a restart: the node would otherwise compact
before the next renewal. Its positions are not stored, so it then keeps everything until that renewal.
"""

from asyncio import AbstractEventLoop, TimerHandle
from dataclasses import dataclass, field
from typing import Final

from raftq.env import Environment
from raftq.errors import Corrupted
from raftq.host import Group, Host
from raftq.ids import GroupId, Index
from raftq.observability.logs import logger
from raftq.storage import small_file
from raftq.storage.sizes import Sizes
from raftq.wire import cbor
from raftq.wire import operations as ops

_log = logger("raftq.server")

PATH: Final = "log-leases"
LEASES_MAX: Final = 256
_CHECK_SECONDS: Final = 0.5

LogLeaseKey = tuple[int, int]
"""The user, and the number that the reader chose."""


@dataclass
class _LogLease:
    began: int
    holder: str = ""
    used: int = 0
    ttl_us: int = 0
    after: dict[GroupId, Index] = field(default_factory=dict)
    hold_others: bool = False
    snapshots: dict[GroupId, list[Index]] = field(default_factory=dict)
    """Those that each group had when it was first held."""


class LogLeases:
    """One node's log leases."""

    def __init__(
        self, host: Host, environment: Environment, loop: AbstractEventLoop, sizes: Sizes
    ) -> None:
        self._host = host
        self._disk = environment.disk
        self._now = environment.clock.monotonic
        self._loop = loop
        # Log leases end a little before compaction starts to drop history whatever its age.
        self._free_bytes_min = sizes.pressed_bytes * 5 // 4
        self._leases: dict[LogLeaseKey, _LogLease] = {}
        self._timer: TimerHandle | None = None
        self._load()
        self._saved = self._lasting()

    def _load(self) -> None:
        try:
            stored = small_file.load(self._disk, PATH)
        except (Corrupted, OSError) as error:
            _log.warning("log leases not loaded", error=str(error))
            return
        now = self._now()
        for user, number, holder, ttl_us in cbor.decode(stored)["leases"] if stored else ():
            self._leases[user, number] = _LogLease(now, holder, now, ttl_us, hold_others=True)

    def _lasting(self) -> list[tuple[int, int, str, int]]:
        return [(*key, it.holder, it.ttl_us) for key, it in self._leases.items() if it.hold_others]

    def _save(self) -> None:
        """After an error, the next renewal tries again."""
        if (lasting := self._lasting()) != self._saved:
            try:
                small_file.save(self._disk, PATH, cbor.encode({"leases": lasting}))
                self._saved = lasting
            except OSError as error:
                _log.warning("log leases not saved", error=str(error))

    def opened(self, group: Group) -> None:
        """Hold a replica's entries before it first compacts."""
        if self._leases:
            self._hold_entries(group)
            self._check_later()

    def set(self, key: LogLeaseKey, fields: ops.SetLease) -> str | None:
        """Take, replace or end a log lease. Returns the reason if it is refused."""
        if not fields["ttl_us"]:
            self._leases.pop(key, None)
        elif self._is_short_of_space():
            return "the disk is nearly full"
        elif key not in self._leases and len(self._leases) >= LEASES_MAX:
            return f"the node has {LEASES_MAX} leases already"
        else:
            lease = self._leases.setdefault(key, _LogLease(self._now()))
            lease.holder, lease.used, lease.ttl_us = fields["holder"], self._now(), fields["ttl_us"]
            lease.after = dict(fields.get("after") or ())
            lease.hold_others = bool(fields.get("hold_others"))
        self._apply()
        self._save()
        return None

    def use(self, key: LogLeaseKey) -> bool:
        """Renew a log lease. Returns whether it exists."""
        if lease := self._leases.get(key):
            lease.used = self._now()
        return lease is not None

    def describe(self) -> list[ops.LeaseStatus]:
        now = self._now()
        return [
            {
                "holder": each.holder,
                "age_us": now - each.began,
                "left_us": max(each.used + each.ttl_us - now, 0),
            }
            for each in self._leases.values()
        ]

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _is_short_of_space(self) -> bool:
        try:
            free = self._disk.free_bytes()
        except OSError:
            return True
        groups = self._host.groups.values()
        return free < self._free_bytes_min or any(group.log.is_full for group in groups)

    def _check(self) -> None:
        self._timer, is_short = None, self._is_short_of_space()
        for key, lease in list(self._leases.items()):
            if is_short:
                _log.warning("log lease ended: the disk is nearly full", holder=lease.holder)
            if is_short or self._now() >= lease.used + lease.ttl_us:
                del self._leases[key]
                self._save()
        self._apply()

    def _apply(self) -> None:
        for group in self._host.groups.values():
            if not group.stopped:
                group.log.listings.retain(self._leases)
                self._hold_entries(group)
        self._check_later()

    def _check_later(self) -> None:
        if self._leases and self._timer is None:
            self._timer = self._loop.call_later(_CHECK_SECONDS, self._check)

    def _hold_entries(self, group: Group) -> None:
        log, positions, snapshots = group.log, list[Index](), list[Index]()
        # Damage to entries that the peers have truncated heals only by removing them here too.
        for lease in () if log.holes and log.damage else self._leases.values():
            if group.group in lease.after or lease.hold_others:
                after = max(lease.after.get(group.group, Index(0)), log.extent.gone_through)
                usable = [meta.index for meta in log.snapshots.good if meta.index >= after]
                first = lease.snapshots.setdefault(group.group, usable)
                snapshots += [*usable[:1], *(index for index in first if index >= after)]
                positions.append(after)
        bound = log.compaction.bound
        log.snapshots.hold(min(positions, default=None), snapshots)
        if log.compaction.bound > bound:
            group.wake_for_maintenance()
