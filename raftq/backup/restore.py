"""Restores queues from a backup into a running cluster.

Each queue is created with a label that names the backup, imported, given its own configuration, and
switched. A repeated restore recognizes its unfinished queues by that label or by their import.
"""

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, cast

from raftq import levels
from raftq.backup import users
from raftq.backup.cluster import ClusterRequests, Progress, no_progress
from raftq.backup.credentials import Passphrases, read_users
from raftq.backup.manifest import Manifest, SavedQueue
from raftq.backup.placement import Placement
from raftq.backup.repository import Repository
from raftq.backup.source import SavedSource
from raftq.backup.unfinished import restore_notes
from raftq.backup.verify import verify_queues
from raftq.client.client import AsyncClient
from raftq.client.options import read_queue_options
from raftq.env.offload import offload
from raftq.errors import (
    InvalidArgument,
    MoveFailed,
    QueueExists,
    QueueNotEmpty,
    QueueNotFound,
    Timeout,
    UnsupportedVersion,
)
from raftq.partition_copy import PartitionCopy, copy_partitions
from raftq.queue_options import LINK_OPTIONS, exported_options
from raftq.task_groups import together
from raftq.wire import operations as ops

_QUEUES_AT_ONCE: Final = 500
"""A cluster runs at most 1,000 moves."""
_POLL_SECONDS: Final = 0.05
_FORWARDING: Final = "dead_letter_queue"
_LABEL: Final = f"label:{ops.RESTORE_LABEL}"
_SHARED: Final = (
    "queue {!r} exists, and a copy would put its messages into the live {!r} when they expire or the "
    "copy is deleted; --keep-dead-letter-queue keeps the link, and `raftq queue update` adds it"
)


@dataclass
class Restored:
    """What a restore did. `queues` maps the names in the backup to the new ones."""

    backup: str
    queues: dict[str, str] = field(default_factory=dict)
    skipped: list[str] = field(default_factory=list)
    users: list[str] = field(default_factory=list)
    settings: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


@dataclass
class _Target:
    """One queue that is being restored."""

    saved: SavedQueue
    name: str
    note: str
    queue: ops.QueueDefinition | None
    move: ops.MoveStatus | None


async def restore(
    client: AsyncClient,
    repository: Repository,
    manifest: Manifest,
    *,
    names: Mapping[str, str] | None = None,
    with_users: bool = True,
    passphrase: Passphrases = None,
    skip_existing: bool = False,
    keeps_dead_letter_queue: bool = False,
    progress: Progress = no_progress,
) -> Restored:
    """Restore the queues in `names` under their new names; by default all, with users and settings.

    A copy beside its original does not forward to that one's dead-letter queue, unless
    `keeps_dead_letter_queue`.

    Raises: RaftqError, OSError. Nothing has changed after Corrupted, QueueExists or a wrong passphrase.
    """
    cluster, is_whole = ClusterRequests(client), names is None
    if names is None:
        partial_copies = [each for each in manifest.queues if _lacks_only_letters(manifest, each)]
        names = {each.name: each.name for each in manifest.complete + partial_copies}
    _check_saved(manifest, names)
    if len(set(names.values())) < len(names):
        raise InvalidArgument("two queues cannot be restored under one name")
    catalog, _ = await cluster.catalog()
    if is_whole and with_users and manifest.is_secured and not catalog["is_secured"]:
        raise InvalidArgument(
            "the backup is of a secured cluster, and this one is open; create its administrator "
            "first, or restore with --no-users"
        )
    run = _Run(cluster, repository, manifest, names, progress)
    targets = await run.plan(skip_existing=skip_existing)
    read = partial(read_users, needs_users=is_whole and with_users)
    saved_users = await offload(read, repository, manifest, passphrase)
    filtered = await verify_queues(repository, manifest, [each.saved for each in targets], progress)
    await _check_filters(client, filtered)
    if is_whole and with_users:
        await users.check_grants(cluster, saved_users)
    await run.create(targets)
    if with_users and catalog["is_secured"]:
        created = {each.saved.name: each.name for each in targets}
        await users.restore_quotas(cluster, saved_users, created)
    await run.fill(targets, keeps_dead_letter_queue=keeps_dead_letter_queue)
    if is_whole:
        run.result.settings = await users.restore_settings(cluster, manifest, catalog)
    if is_whole and with_users:
        run.result.users = await users.restore_users(cluster, saved_users)
        if manifest.credentials == "omitted":
            run.result.warnings.append("the backup was made with --no-users, so it has no users")
    return run.result


async def _check_filters(client: AsyncClient, filtered: set[str]) -> None:
    """Refuse queues with filters below their level. Their import would, but only after all queues exist."""
    if filtered and not levels.FILTERS.at((await client.status())["feature_level"] or 0):
        raise UnsupportedVersion(
            f"queue {min(filtered)!r} cannot be restored here, because {levels.FILTERS.requirement}; "
            "upgrade the cluster, or restore only other queues"
        )


def _lacks_only_letters(manifest: Manifest, queue: SavedQueue) -> bool:
    """Whether it has its own messages, and is incomplete only because a delete was forwarding to it."""
    return queue.name in manifest.incomplete and _LABEL not in queue.config


def _check_saved(manifest: Manifest, names: Iterable[str]) -> None:
    """Of a queue that was being restored, a backup has at most what clients sent before that began."""
    saved = {
        queue.name
        for queue in manifest.queues
        if queue.name not in manifest.incomplete
        or _lacks_only_letters(manifest, queue)
        or any(each.pieces for each in queue.partitions)
    }
    if (name := min(set(names) - saved, default=None)) is not None:
        problem = "lacks the messages of" if name in manifest.incomplete else "has no"
        raise QueueNotFound(
            f"backup {manifest.name} {problem} queue {name!r}; `raftq backup list --json` "
            "shows which backups have it, and --backup selects one"
        )


class _Run:
    def __init__(
        self,
        cluster: ClusterRequests,
        repository: Repository,
        manifest: Manifest,
        names: Mapping[str, str],
        progress: Progress,
    ) -> None:
        self._cluster = cluster
        self._repository = repository
        self._manifest = manifest
        self._names = names
        self._progress = progress
        self._placement = Placement(manifest.queues)
        self._done = self._total = 0
        self.result = Restored(manifest.name)

    async def _moves(self) -> list[ops.MoveStatus]:
        return (await self._cluster.call(ops.PARTITION_MOVES()))["moves"]

    async def plan(self, *, skip_existing: bool) -> list[_Target]:
        """In the order of their ids, so that a queue follows the one it is colocated with."""
        running = {
            (move["parts"][0]["queue"], move["note"]): move
            for move in await self._moves()
            if move["phase"] == "copying"
        }
        targets = []
        for saved in sorted(self._manifest.queues, key=lambda each: each.id):
            if (name := self._names.get(saved.name)) is None:
                continue
            note = ops.restore_note(self._manifest.name, saved.id)
            queue = await self._cluster.find(name)
            move = running.get((queue["id"], note)) if queue else None
            if queue is None or move or dict(queue["config"]).get(_LABEL) == note:
                targets.append(_Target(saved, name, note, queue, move))
            elif queue["state"] == "restoring":
                raise await self._unfinished(queue)
            elif skip_existing:
                self.result.skipped.append(name)
            else:
                raise QueueExists(
                    f"queue {name!r} exists, and a restore overwrites nothing; delete it, give "
                    "another name with --as, or leave it out with --skip-existing"
                )
        return targets

    async def _unfinished(self, queue: ops.QueueDefinition) -> QueueExists:
        """The error for a queue that another restore has begun. To skip it would hide that."""
        name, (catalog, _) = queue["name"], await self._cluster.catalog()
        backup = ops.restored_backup((await restore_notes(self._cluster, catalog)).get(name, ""))
        return QueueExists(
            f"queue {name!r} is being restored by another command; if that was interrupted, repeat "
            f"it with --backup {backup or 'ID'}, or run `raftq queue delete {name} --force`"
        )

    async def create(self, targets: list[_Target]) -> None:
        """Imports begin as early as they can: nothing can be colocated with a queue in an import."""
        bases = {each.saved.config.get("colocate_with") for each in targets}
        await self._find_related(targets)
        for count, target in enumerate(targets):
            self._progress("creating queues", count, len(targets))
            target.queue = target.queue or await self._create(target)
            if not self._placement.add(target.saved, target.queue):
                self.result.warnings.append(
                    f"queue {target.name!r} could not be placed with the queues that transactions "
                    "used it with; move it to their groups with `raftq queue move`"
                )
            if target.move is None and count < _QUEUES_AT_ONCE and target.saved.name not in bases:
                await self._begin(target)

    async def _find_related(self, targets: list[_Target]) -> None:
        """New queues are placed with the related ones that exist, restored or not.

        A copy beside its original is not tied to live queues, whose moves it would block.
        """
        taken = set(self._names.values()) - self._names.keys()
        related = {
            each[0].id: each for t in targets if (each := self._placement.related.get(t.saved.id))
        }
        for queues in related.values():
            has_copy = any([await self._original_of(each) for each in queues])
            for saved in queues:
                name = self._names.get(saved.name, saved.name)
                if saved.name not in taken and (queue := await self._cluster.find(name)):
                    self._placement.add(saved, queue, ties=name != saved.name or not has_copy)

    async def fill(self, targets: list[_Target], *, keeps_dead_letter_queue: bool) -> None:
        self._total = sum(each.saved.size for each in targets)
        for first in range(0, len(targets), _QUEUES_AT_ONCE):
            some = targets[first : first + _QUEUES_AT_ONCE]
            await self._fill_unless_switched(some, keeps_dead_letter_queue=keeps_dead_letter_queue)
            await self._switch(some)

    async def _fill_unless_switched(
        self, targets: list[_Target], *, keeps_dead_letter_queue: bool
    ) -> None:
        """An interrupted restore's request to switch a queue can arrive while this restore runs.

        That queue is then complete, and refuses to be filled again. The others are still filled.
        """
        while targets:
            try:
                await self._fill(targets, keeps_dead_letter_queue=keeps_dead_letter_queue)
            except InvalidArgument:
                unswitched = await self._not_switched(targets)
                if len(unswitched) == len(targets):
                    raise
                targets = unswitched
            else:
                return

    async def _fill(self, targets: list[_Target], *, keeps_dead_letter_queue: bool) -> None:
        copies = [copy for each in targets for copy in await self._copies(each)]
        await copy_partitions(copies)
        for target in targets:
            link = self._link(target, _FORWARDING)
            if link and not keeps_dead_letter_queue and await self._is_shared(target, _FORWARDING):
                self._warn(target, _FORWARDING, _SHARED.format(target.saved.name, *link.values()))
                link = {}
            await self._configure(target, link)

    async def _not_switched(self, targets: list[_Target]) -> list[_Target]:
        switched = {move["move"] for move in await self._moves() if move["phase"] == "switched"}
        return [each for each in targets if each.move is None or each.move["move"] not in switched]

    def _link(self, target: _Target, option: str) -> dict[str, str]:
        """The option that names another queue, if it is set, with that queue's new name."""
        other = target.saved.config.get(option)
        return {option: self._names.get(other, other)} if other else {}

    async def _original_of(self, saved: SavedQueue) -> ops.QueueDefinition | None:
        """The live queue beside which this one is restored under another name, if any."""
        if self._names.get(saved.name, saved.name) == saved.name:
            return None
        if saved.name in self._names.values() and saved.name not in self.result.skipped:
            return None  # The original's name is now that of a restored queue.
        return await self._cluster.find(saved.name)

    async def _is_shared(self, target: _Target, option: str) -> bool:
        """Whether it is a copy beside its original, and the option would name the same queue in both."""
        saved = target.saved
        if (original := await self._original_of(saved)) is None:
            return False
        live = saved.config[option], dict(original["config"]).get(option)
        return self._link(target, option)[option] in live

    def _warn(self, target: _Target, option: str, error: Exception | str) -> None:
        self.result.warnings.append(f"queue {target.name!r} is restored without {option}: {error}")

    async def _create(self, target: _Target) -> ops.QueueDefinition:
        """Until it is complete it can be deleted, and needs no dead-letter queue."""
        config = {
            k: v for k, v in target.saved.config.items() if k not in (*LINK_OPTIONS, "protected")
        }
        options: dict[str, Any] = exported_options(config) | {
            "labels": {ops.RESTORE_LABEL: target.note}
        }
        colocation: dict[str, Any] = self._link(target, "colocate_with")
        if colocation and await self._is_shared(target, "colocate_with"):
            reason = f"a copy would keep the live {colocation['colocate_with']!r} from growing"
            self._warn(target, "colocate_with", reason)
            colocation = {}

        async def create(given: dict[str, Any]) -> None:
            ties = self._placement.ties(target.saved)
            await self._cluster.call(
                ops.CREATE_QUEUE(name=target.name, config=read_queue_options(given), ties=ties)
            )

        try:
            await create(options | colocation)
        except (InvalidArgument, QueueNotFound) as error:
            if not colocation:
                raise
            await create(options)
            self._warn(target, "colocate_with", error)
        if (queue := await self._cluster.find(target.name)) is None:
            raise QueueNotFound(f"queue {target.name!r} was deleted during the restore")
        return queue

    async def _begin(self, target: _Target) -> ops.MoveStatus:
        """Its label has kept messages out so far, unless a node is too old to know that."""
        assert target.queue is not None, "it was created"
        if target.move is None:
            request = ops.BEGIN_IMPORT(name=target.name, id=target.queue["id"], note=target.note)
            target.move = (await self._cluster.call(request))["move"]
        if len(target.move["parts"]) != len(target.saved.partitions):
            raise MoveFailed(f"queue {target.name!r} has grown; delete it with --force, and repeat")
        try:
            for part in target.move["parts"]:
                side = _side(target.move, part)
                await self._cluster.call(
                    ops.IMPORT_BATCHES(data=b"", position=0, size=0, shift=0, **side)
                )
        except QueueNotEmpty as error:
            await self._cluster.call(ops.END_MOVE(move=target.move["move"], switch=False))
            raise QueueNotEmpty(
                f"a client has sent to queue {target.name!r} before it was restored; stop the "
                "senders, consume and delete that queue, and repeat the restore"
            ) from error
        return target.move

    async def _copies(self, target: _Target) -> list[PartitionCopy]:
        move, copies = await self._begin(target), []
        for part in move["parts"]:
            stream = self._cluster.outside.entropy.bits(62)
            source = SavedSource(self._repository, target.saved, part["partition"], stream)
            side = _side(move, part)
            copies.append(PartitionCopy((source, side), (self._cluster.call, side), self._copied))
        return copies

    def _copied(self, size: int) -> None:
        self._done += size
        self._progress("restoring", self._done, self._total)

    async def _configure(self, target: _Target, forwarding: dict[str, str]) -> None:
        assert target.queue is not None, "it was created"
        number, config = target.queue["id"], dict(target.saved.config)
        for option in (*LINK_OPTIONS, _LABEL):
            config.pop(option, None)
        if base := target.queue["config"].get("colocate_with"):
            config["colocate_with"] = base

        async def configure(more: dict[str, str]) -> None:
            whole = cast("ops.StoredConfig", config | more)
            await self._cluster.call(ops.CONFIGURE_IMPORT(id=number, config=whole))

        try:
            await configure(forwarding)
        except InvalidArgument as error:
            if not forwarding:
                raise
            await configure({})
            self._warn(target, _FORWARDING, error)

    async def _switch(self, targets: list[_Target]) -> None:
        """Raises: MoveFailed, Timeout."""
        numbers = {each.move["move"]: each for each in targets if each.move}
        ends = [self._cluster.call(ops.END_MOVE(move=number, switch=True)) for number in numbers]
        for reply in await together(ends):
            move = reply["move"]
            target = numbers[move["move"]]
            if move["phase"] != "switched":
                raise MoveFailed(f"the restore of {target.name!r} was cancelled: {move['note']}")
            self.result.queues[target.saved.name] = target.name
        waited, before = 0.0, len(numbers)
        while left := sum(m["move"] in numbers and not m["finished"] for m in await self._moves()):
            waited, before = 0.0 if left < before else waited, left
            if waited >= self._cluster.client.timeout:
                raise Timeout("the queues are restored, but a group has yet to open them")
            await asyncio.sleep(_POLL_SECONDS)
            waited += _POLL_SECONDS


def _side(move: ops.MoveStatus, part: ops.MovedPartition) -> ops.InMove:
    return {
        "group": part["target"],
        "move": move["move"],
        "queue": part["queue"],
        "partition": part["partition"],
    }
