"""Keeps this node's Raft logs from being compacted while an audit, an archiver or a Spark query reads them.

Such a reader takes a log lease on each node and renews it periodically. The lease keeps the entries after
an index whole, and keeps the files that the reader has listed (`raftq.log.storage.listings`). Its `owner` is
the user who took it, and its `holder` is the reader's description of itself. `access.log_lease_owners` ends
the leases whose owner has lost the permission to audit.

Rules:

1. All log leases end when the disk is nearly full, so that a reader cannot stop the node's writes.
2. A log lease on all groups, such as an archiver's, survives a restart. The node would otherwise compact
   before the next renewal. Its positions are not stored, so it keeps everything until that renewal.
3. No user can take so many that another user, an administrator or an archiver gets none
   (`_refusal_by_limits`).
4. A log lease that an administrator has ended leaves a stored tombstone. Taking and renewing are the same
   request, so the holder would otherwise have it back within seconds. The tombstone is dropped when the
   holder ends the log lease too, or has stopped requesting it.
5. A query of a Spark table cannot end its log lease. At a limit, the lease of the user's most idle query is
   therefore evicted. Finished queries would otherwise leave the running ones without a log lease.
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raftq.base.env import Environment
from raftq.base.ids import GroupId, Index
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.base.security.permissions import User
from raftq.base.text.plurals import counted
from raftq.base.wire import cbor
from raftq.base.wire import operations as ops
from raftq.errors import Corrupted
from raftq.log.host import Group, Host
from raftq.log.storage import small_file
from raftq.log.storage.sizes import Sizes

_log = logger("raftq.server")

PATH: Final = "log-leases"
LEASES_MAX: Final = 256
LEASES_PER_USER_MAX: Final = 64
"""An audit takes one. So does each query of a Spark log table, and that one outlasts the query."""
LEASES_RESERVED: Final = 64
"""This many of `LEASES_MAX` are left to administrators, and to users who have none yet."""
ARCHIVERS_PER_USER: Final = 4
"""This many archivers of a user get a log lease whatever the other limits say."""
TOMBSTONE_US_MIN: Final = 600 * SECOND
"""A holder that is cut off for longer than its short log lease lasts must still find the tombstone."""
IDLE_QUERY_US: Final = 30 * SECOND
"""A Spark query that has read nothing for this long has probably ended."""
_CHECK_SECONDS: Final = 0.5

_ENDED: Final = "an administrator ended this log lease; start the command again to take a new one"


class LogLeaseKey(NamedTuple):
    """Identifies a log lease on every node. As text, it is the id that administrators see."""

    user_id: int
    """0 if the cluster was open: it had no users."""
    number: int
    """The reader chooses it."""

    def __str__(self) -> str:
        return f"{self.user_id}-{self.number}"


@dataclass(kw_only=True)
class LogLease:
    """One reader's claim on this node's logs. Times are those of the monotonic clock."""

    began_at: int
    used_at: int
    holder: str = ""
    ttl_us: int = 0
    owner: str | None = None
    """The user's name. The file has only the id, so after a restart the metadata supplies it."""
    granted_revision: int | None = None
    """The revision of the users under which it was last granted; None if it was loaded from the file."""
    after: dict[GroupId, Index] = field(default_factory=dict)
    hold_others: bool = False
    """Whether it also keeps all entries of the groups that `after` does not name."""
    snapshots: dict[GroupId, list[Index]] = field(default_factory=dict)
    """The snapshots that each group had when the lease first covered it."""

    @property
    def expires_at(self) -> int:
        return self.used_at + self.ttl_us

    @property
    def is_archivers(self) -> bool:
        return self.hold_others and self.holder == ops.ARCHIVER_HOLDER

    def held_after(self, group: Group) -> Index | None:
        """The index after which it keeps the replica's entries; None if it keeps none."""
        if group.group not in self.after and not self.hold_others:
            return None
        # The entries up to `gone_through` are compacted already.
        return max(self.after.get(group.group, Index(0)), group.log.extent.gone_through)


@dataclass(kw_only=True)
class _Tombstone:
    asked_at: int
    ttl_us: int


class LogLeases:
    """One node's log leases."""

    def __init__(self, host: Host, environment: Environment, loop: AbstractEventLoop, sizes: Sizes) -> None:
        self._host = host
        self._disk = environment.disk
        self._now = environment.clock.monotonic
        self._loop = loop
        # Log leases end a little before compaction starts to drop history whatever its age.
        self._free_bytes_min = sizes.pressed_bytes * 5 // 4
        self._leases: dict[LogLeaseKey, LogLease] = {}
        self._tombstones: dict[LogLeaseKey, _Tombstone] = {}
        self._timer: TimerHandle | None = None
        self.on_revoked: Callable[[LogLeaseKey, LogLease, str], None] = lambda *_: None
        """Is called for each log lease that `revoke` ends, with the reason."""
        self._load()
        self._saved = self._file_content()

    @property
    def leases(self) -> Mapping[LogLeaseKey, LogLease]:
        return self._leases

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    # --- Readers --------------------------------------------------------------------------------

    def set(self, key: LogLeaseKey, fields: ops.SetLease, user: User, revision: int) -> ops.LeaseReply:
        """Take, replace or end a log lease for `user`, who may audit at this `revision` of the users."""
        if not fields["ttl_us"]:
            self._leases.pop(key, None)
            self._tombstones.pop(key, None)
        elif (tombstone := self._tombstones.get(key)) is not None:
            tombstone.asked_at = self._now()
            self._save()
            return {"refused": _ENDED, "is_ended": True}
        elif self._is_short_of_space():
            return {"refused": "the disk is nearly full"}
        else:
            lease = LogLease(
                began_at=self._now(),
                used_at=self._now(),
                holder=fields["holder"],
                ttl_us=fields["ttl_us"],
                owner=user.name,
                granted_revision=revision,
                after=dict(fields.get("after") or ()),
                hold_others=bool(fields.get("hold_others")),
            )
            if (refusal := self._refusal_by_limits(key, lease, user)) is not None:
                idle_key = self._most_idle_query(key.user_id)
                if idle_key is None or key in self._leases:
                    return {"refused": refusal}
                del self._leases[idle_key]
            if (former := self._leases.get(key)) is not None:
                lease.began_at = former.began_at
                lease.snapshots = former.snapshots
            self._leases[key] = lease
        self._apply()
        self._save()
        return {"refused": None}

    def _refusal_by_limits(self, key: LogLeaseKey, lease: LogLease, user: User) -> str | None:
        former = self._leases.get(key)
        # A renewal is always granted, unless it turns an archiver's log lease into another or back.
        # Otherwise a user could take any number as an archiver's, and rename each to make way for the next.
        if former is not None and former.is_archivers == lease.is_archivers:
            return None
        others = {other: held for other, held in self._leases.items() if other != key}
        own = [held for other, held in others.items() if other.user_id == key.user_id]
        if lease.is_archivers and sum(held.is_archivers for held in own) < ARCHIVERS_PER_USER:
            return None
        # In an open cluster every caller is an administrator, and all have the same id.
        is_administrator = user.may("admin")
        if is_administrator and user.name is not None and not own:
            return None
        if not is_administrator and len(own) >= LEASES_PER_USER_MAX:
            return (
                f"user {user.name!r} has {LEASES_PER_USER_MAX} log leases already; wait until some "
                "expire, or ask an administrator to end them"
            )
        may_use_reserve = is_administrator or not own
        limit = LEASES_MAX if may_use_reserve else LEASES_MAX - LEASES_RESERVED
        if len(others) >= limit:
            return f"the node has {counted(len(others), 'lease')} already"
        return None

    def _most_idle_query(self, user_id: int) -> LogLeaseKey | None:
        """The log lease of the user's Spark query that has most probably ended, if any has."""
        idle_since = self._now() - IDLE_QUERY_US
        used_at = {
            key: lease.used_at
            for key, lease in self._leases.items()
            if key.user_id == user_id and lease.holder == ops.SPARK_HOLDER and lease.used_at <= idle_since
        }
        return min(used_at, key=used_at.__getitem__, default=None)

    def use(self, key: LogLeaseKey) -> bool:
        """Renew a log lease. Returns whether it exists."""
        if (tombstone := self._tombstones.get(key)) is not None:
            tombstone.asked_at = self._now()
        if (lease := self._leases.get(key)) is not None:
            lease.used_at = self._now()
        return lease is not None

    # --- Administration -------------------------------------------------------------------------

    def revoke(self, keys: list[LogLeaseKey], reason: str) -> None:
        """End these log leases against their holders' will."""
        for key in keys:
            if (lease := self._leases.pop(key, None)) is not None:
                _log.info("log lease ended", owner=lease.owner, holder=lease.holder, reason=reason)
                self.on_revoked(key, lease, reason)
        self._apply()
        self._save()

    def revoke_and_refuse(self, keys: list[LogLeaseKey], reason: str) -> None:
        """Like `revoke`, and leave a tombstone for each key, even if this node has no such log lease.

        A node that has just restarted has none yet, but would grant it at the holder's next renewal.
        """
        for key in keys:
            lease = self._leases.get(key)
            ttl_us = max(lease.ttl_us if lease else 0, TOMBSTONE_US_MIN)
            self._tombstones.setdefault(key, _Tombstone(asked_at=self._now(), ttl_us=ttl_us))
        self.revoke(keys, reason)

    def describe(self, *, with_owners: bool = True) -> list[ops.LeaseStatus]:
        now = self._now()
        return [
            {
                "holder": lease.holder,
                "owner": lease.owner if with_owners else None,
                "age_us": now - lease.began_at,
                "left_us": max(lease.expires_at - now, 0),
            }
            for lease in self._leases.values()
        ]

    def share(self, key: LogLeaseKey) -> ops.LogLeaseShare:
        """What a log lease keeps on this node."""
        lease = self._leases[key]
        share: ops.LogLeaseShare = {
            "node": self._host.identity.name,
            "age_us": self._now() - lease.began_at,
            "left_us": max(lease.expires_at - self._now(), 0),
            "entry_groups": 0,
            "entries": 0,
            "file_groups": 0,
            "file_bytes": 0,
        }
        for group in self._host.groups.values():
            if (after := lease.held_after(group)) is not None:
                share["entry_groups"] += 1
                share["entries"] += max(group.applied_index - after, 0)
            if group.log.listings.get(key) is not None:
                share["file_groups"] += 1
                share["file_bytes"] += group.log.listings.deferred_bytes_of(key)
        return share

    # --- The file -------------------------------------------------------------------------------

    def _load(self) -> None:
        try:
            stored = small_file.load(self._disk, PATH)
        except (Corrupted, OSError) as error:
            _log.warning("log leases not loaded", error=str(error))
            return
        if not stored:
            return
        content = cbor.decode(stored)
        now = self._now()
        for user_id, number, holder, ttl_us in content["leases"]:
            self._leases[LogLeaseKey(user_id=user_id, number=number)] = LogLease(
                began_at=now, used_at=now, holder=holder, ttl_us=ttl_us, hold_others=True
            )
        for user_id, number, ttl_us in content.get("ended", ()):
            key = LogLeaseKey(user_id=user_id, number=number)
            self._tombstones[key] = _Tombstone(asked_at=now, ttl_us=ttl_us)

    def _file_content(self) -> dict[str, list[list[Any]]]:
        """Return what is saved."""
        return {
            "leases": [
                [key.user_id, key.number, lease.holder, lease.ttl_us]
                for key, lease in self._leases.items()
                if lease.hold_others
            ],
            "ended": [[key.user_id, key.number, tombstone.ttl_us] for key, tombstone in self._tombstones.items()],
        }

    def _save(self) -> None:
        """Write the file if its content has changed. After an error, the next renewal tries again."""
        content = self._file_content()
        if content == self._saved:
            return
        try:
            payload = cbor.encode(content, max_bytes=small_file.MAX_PAYLOAD_BYTES)
            small_file.save(self._disk, PATH, payload)
            self._saved = content
        except OSError as error:
            _log.warning("log leases not saved", error=str(error))

    # --- Expiry, and the effect on the replicas -------------------------------------------------

    def opened(self, group: Group) -> None:
        """Apply the leases to a replica that has just been opened, before it first compacts."""
        if self._leases:
            self._hold_entries(group)
        self._check_later()

    def _is_short_of_space(self) -> bool:
        try:
            free_bytes = self._disk.free_bytes()
        except OSError:
            return True
        groups = self._host.groups.values()
        return free_bytes < self._free_bytes_min or any(group.log.is_full for group in groups)

    def _check(self) -> None:
        self._timer = None
        now = self._now()
        is_short = self._is_short_of_space()
        has_changed = False
        for key, lease in list(self._leases.items()):
            if is_short:
                _log.warning("log lease ended: the disk is nearly full", holder=lease.holder)
            if is_short or now >= lease.expires_at:
                del self._leases[key]
                has_changed = True
        for key, tombstone in list(self._tombstones.items()):
            if now >= tombstone.asked_at + tombstone.ttl_us:
                del self._tombstones[key]
                has_changed = True
        if has_changed:
            self._save()
        self._apply()

    def _apply(self) -> None:
        for group in self._host.groups.values():
            if not group.stopped:
                group.log.listings.retain(self._leases)
                self._hold_entries(group)
        self._check_later()

    def _check_later(self) -> None:
        if (self._leases or self._tombstones) and self._timer is None:
            self._timer = self._loop.call_later(_CHECK_SECONDS, self._check)

    def _hold_entries(self, group: Group) -> None:
        log = group.log
        positions: list[Index] = []
        snapshots: list[Index] = []
        # Damage to entries that the peers have truncated heals only by removing them here too.
        is_damaged = bool(log.holes and log.damage)  # Holes are ranges of lost entries.
        for lease in () if is_damaged else self._leases.values():
            if (after := lease.held_after(group)) is not None:
                usable = [meta.index for meta in log.snapshots.good if meta.index >= after]
                first = lease.snapshots.setdefault(group.group, usable)
                snapshots += [*usable[:1], *(index for index in first if index >= after)]
                positions.append(after)
        bound = log.compaction.bound
        log.snapshots.hold(min(positions, default=None), snapshots)
        if log.compaction.bound > bound:
            group.wake_for_maintenance()
