"""Damage in a backup costs a restore only what is damaged, and the restore lists that."""

import asyncio
import errno
import random
from contextlib import suppress

import pytest
from support.backup_world import drain, new_repository, run
from support.server_world import ServerCluster

from raftq.base.jumps import FIRST_FLOOR
from raftq.copies.backup import restore as restoring
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.copies.backup.restore_losses import LostOffsets, LostPartition, choose_backup
from raftq.copies.backup.verify import verify
from raftq.errors import Corrupted, MoveFailed, OffsetOutOfRange


def body(number):
    return b"message %03d;" % number


def bodies(*ranges):
    return [body(number) for each in ranges for number in each]


def backed_up(*, finished=0, prepare=None, **options):
    """Three backups of the queue "q". The last has three pieces, each with five batches of two messages."""
    repository = new_repository()

    async def work(client):
        await client.create_queue("q", **options)
        await client.create_queue("other")
        await client.send("other", b"elsewhere")
        for first in range(0, 30, 10):
            for number in range(first, first + 10, 2):
                await client.send_many("q", [body(number), body(number + 1)], keys=[b"a", b"b"])
            if first == 20:
                for _ in range(finished):
                    await client.ack(await client.receive("q", max_messages=1))
                if prepare:
                    await prepare(client)
            await create(client, repository)

    with ServerCluster("n1") as world:
        run(world, work)
    return repository


def file_with(repository, content):
    [name] = [name for name, data in repository.store.files.items() if content in data]
    return name


def flip(repository, name, position, mask=1):
    data = bytearray(repository.store.files[name])
    data[position] ^= mask
    repository.store.files[name] = bytes(data)


def spoil(repository, number):
    """Flip a bit in this message's body."""
    name = file_with(repository, body(number))
    flip(repository, name, repository.store.files[name].index(body(number)))


def state_file(repository, partition=0):
    [digest] = repository.manifest().queues[0].partitions[partition].state
    return f"objects/{digest}"


def in_target(work, **options):
    with ServerCluster("n1", seed=9, **options) as world:
        return run(world, work)


def restored(repository, then=lambda client: drain(client, "q"), **options):
    """The result of a restore into a new cluster, and that of `then`."""

    async def work(client):
        manifest = repository.manifest(corrects=True)
        return await restore(client, repository, manifest, **options), await then(client)

    return in_target(work)


def refusal(repository, **options):
    async def work(client):
        with pytest.raises(Corrupted) as raised:
            await restore(client, repository, repository.manifest(), **options)
        assert list(await client.list_queues()) == []
        return str(raised.value)

    return in_target(work)


async def read_all(client):
    """What a reader gets that goes on after each gap."""
    reader, found = client.reader("q", follow=False), []
    for _ in range(5):
        with suppress(OffsetOutOfRange):
            async for message in reader:
                found.append(message.body)
            return found
    raise AssertionError("the reader does not get past a gap")


async def copy_again(client):
    """Back up the restored cluster twice, verify that, and return the messages of a restored copy."""
    second = new_repository()
    await create(client, second)
    await client.send("q", body(99))
    result = await restore(client, second, await create(client, second), names={"q": "copy"})
    assert (result.lost, result.warnings) == ([], [])
    return await drain(client, "copy")


@pytest.mark.parametrize("damage", ["flipped", "missing", "empty", "bad sector"])
@pytest.mark.parametrize("piece", [0, 1, 2])
def test_a_file_of_finished_messages_does_not_stop_a_restore(damage, piece, monkeypatch):
    finished = 10 * piece + 10
    repository = backed_up(finished=finished)
    name, read = file_with(repository, body(10 * piece)), repository.store.read

    def failing(wanted):
        if wanted == name:
            raise OSError(errno.EIO, "Input/output error")
        return read(wanted)

    {
        "flipped": lambda: spoil(repository, 10 * piece + 4),
        "missing": lambda: repository.store.delete(name),
        "empty": lambda: repository.store.write(name, b""),
        "bad sector": lambda: monkeypatch.setattr(repository.store, "read", failing),
    }[damage]()

    async def use(client):
        return await read_all(client), await copy_again(client), await drain(client, "q")

    result, (seen, copied, received) = restored(repository, use)
    assert received == copied == bodies(range(finished, 30), [99])
    assert set(bodies(range(finished, 30))) <= set(seen) <= set(bodies(range(30)))
    assert (result.lost_messages, result.lost) == (0, [])
    assert "none in a message that is still needed" in result.warnings[0]


def test_a_refused_file_stops_only_a_restore_that_needs_it(monkeypatch):
    repository = backed_up(finished=10)
    refused = {file_with(repository, body(0)), f"objects/{repository.manifest().users}"}
    read = repository.store.read

    def refusing(name):
        if name in refused:
            raise PermissionError(errno.EACCES, "Permission denied")
        return read(name)

    monkeypatch.setattr(repository.store, "read", refusing)
    assert restored(repository)[1] == bodies(range(10, 30))
    refused.add(file_with(repository, body(10)))
    with pytest.raises(PermissionError):
        restored(repository, accept_loss=True)


def test_without_consent_the_error_lists_the_loss_and_only_true_remedies():
    repository = backed_up()
    first = repository.backups()[0]
    spoil(repository, 14)
    text = refusal(repository)
    assert "lost messages of queue 'q', partition 0: offsets 14 to 15 (2 in all)" in text
    assert "--accept-loss" in text
    assert f"--backup {first} has queue 'q' in other files, but without later messages" in text
    spoil(repository, 2)
    text = refusal(repository)
    assert "offsets 2 to 3, 14 to 15 (4 in all)" in text
    assert "no other backup here has queue 'q' without damage" in text
    assert "--backup" not in text
    assert not repository.damaged(), "a restore writes nothing"


def test_the_files_of_other_queues_and_of_the_users_do_not_stop_a_restore():
    repository = backed_up()
    repository.store.delete(file_with(repository, b"elsewhere"))
    repository.store.delete(f"objects/{repository.manifest().users}")
    result, received = restored(repository, names={"q": "q"})
    assert received == bodies(range(30))
    assert "quotas" in result.warnings[0]
    assert not result.lost_users


def test_lost_users_need_consent_only_if_they_are_restored():
    repository = backed_up()
    manifest = repository.manifest()
    manifest.credentials = "plain"
    repository.commit(manifest)
    repository.store.delete(f"objects/{manifest.users}")
    assert "--no-users" in refusal(repository)
    assert not restored(repository, with_users=False)[0].lost_users
    result, received = restored(repository, accept_loss=True)
    assert (result.lost_users, received) == (True, bodies(range(30)))


@pytest.mark.parametrize(
    "options", [{}, {"retain": "log"}, {"retain": "log", "index_keys": True}, {"ordering": "key"}], ids=str
)
def test_intact_batches_come_back_and_the_queue_works(options):
    repository = backed_up(finished=3, **options)
    for number in 2, 14, 29:
        spoil(repository, number)
    intact = bodies(range(4, 14), range(16, 28))

    async def use(client):
        if options.get("index_keys"):
            history = await client.read_key("q", b"b")
            assert [each.body for each in history.messages] == [body(1), *intact[1::2]]
            assert history.version == 29
        return await read_all(client), await copy_again(client), await drain(client, "q")

    result, (seen, copied, received) = restored(repository, use, accept_loss=True)
    first = 2 if options.get("retain") else 3
    ranges = [(first, 4), (14, 16), (28, 30)]
    assert result.lost == [LostOffsets("q", 0, *each) for each in ranges]
    assert result.lost_messages == 8 - first
    assert sorted(received) == sorted(copied) == [*intact, body(99)]
    assert seen[-len(intact) :] == intact


def test_lost_dead_letters_and_deliveries_are_listed():
    async def prepare(client):
        await client.nack(await client.receive("q", max_messages=4), reject=True)
        await client.receive("q", max_messages=4)

    repository = backed_up(prepare=prepare)
    spoil(repository, 0)
    spoil(repository, 4)

    async def redriven(client):
        await client.redrive("q")
        return sorted(await drain(client, "q"))

    result, received = restored(repository, redriven, accept_loss=True)
    assert result.lost == [LostOffsets("q", 0, 0, 2), LostOffsets("q", 0, 4, 6)]
    assert received == bodies(range(2, 4), range(6, 30))


@pytest.mark.parametrize("has_state", [True, False])
@pytest.mark.parametrize(
    "options",
    [
        {"priorities": 3},
        {"ordering": "timestamp"},
        {"semantics": "sqs"},
        {"retain": "log", "index_keys": True, "keep_last": 20},
        {"max_in_flight": 100, "max_bytes": 100_000},
    ],
    ids=str,
)
def test_a_loss_in_any_kind_of_queue_outlasts_a_restart_of_three_nodes(options, has_state):
    async def prepare(client):
        later = {} if options.get("ordering") else {"delay": 20}
        await client.send("q", body(30), key=b"c", **later)
        await client.send("q", body(31), key=b"d", **later)

    repository = backed_up(prepare=prepare, **options)
    spoil(repository, 14)
    spoil(repository, 30)
    if not has_state:
        repository.store.delete(state_file(repository))

    async def work(client):
        await restore(client, repository, repository.manifest(), accept_loss=True)
        await client.send("q", body(32), key=b"a")

    with ServerCluster(seed=9) as world:
        run(world, work)
        for name in world.names:
            world.kill(name)
        for name in world.names:
            world.start(name)
        world.run(30)
        received = run(world, lambda client: drain(client, "q"))
    intact = bodies(range(14), range(16, 30), [31]) if has_state else []
    assert sorted(received) == [*intact, body(32)]


@pytest.mark.parametrize("seed", range(12))
def test_every_message_is_either_intact_or_listed(seed):
    repository, chance = backed_up(), random.Random(seed)
    files = repository.store.files
    name = file_with(repository, body(10))
    size = len(files[name])
    if seed % 3 == 0:
        files[name] = files[name][: chance.randrange(size // 2, size)]
    elif seed % 3 == 1:
        start = chance.choice([0, chance.randrange(size)])
        files[name] = (files[name][:start] + bytes(200) + files[name][start + 200 :])[:size]
    else:
        flip(repository, name, chance.randrange(160), mask=255)  # This is in the piece's table.
    result, received = restored(repository, accept_loss=True)
    lost = bodies(*[range(each.start, each.stop) for each in result.lost])
    assert sorted(received + lost) == bodies(range(30))
    assert len(lost) <= [8, 4, 0][seed % 3]


def test_a_file_with_the_content_of_another_is_lost():
    repository = backed_up()
    files = repository.store.files
    files[file_with(repository, body(0))] = files[file_with(repository, b"elsewhere")]
    result, received = restored(repository, accept_loss=True)
    assert (result.lost, received) == ([LostOffsets("q", 0, 0, 10)], bodies(range(10, 30)))


@pytest.mark.parametrize("position", [3, 64, -20])
def test_one_bit_in_a_state_or_a_manifest_is_corrected(position):
    repository = backed_up(finished=5)
    flip(repository, state_file(repository), position)
    with pytest.raises(Corrupted):
        verify(repository, repository.manifest())
    flip(repository, f"backups/{repository.backups()[-1]}", position)
    result, received = restored(repository)
    assert received == bodies(range(5, 30))
    assert [each.endswith("has corrected") for each in result.warnings] == [True, True]


@pytest.mark.parametrize("options", [{}, {"retain": "log", "index_keys": True}, {"ordering": "key"}], ids=str)
def test_a_partition_without_its_state_begins_empty_after_its_offsets(options):
    repository = backed_up(finished=5, **options)
    repository.store.delete(state_file(repository))
    assert f"--backup {repository.backups()[1]} has queue 'q'" in refusal(repository)

    async def use(client):
        receipt = await client.send("q", body(30), key=b"a")
        assert await drain(client, "other") == [b"elsewhere"]
        return receipt.offset > FIRST_FLOOR, await read_all(client), await copy_again(client)

    result, found = restored(repository, use, accept_loss=True)
    assert result.lost_partitions == [LostPartition("q", 0)]
    assert result.lost == [LostOffsets("q", 0, 0, 30)]
    assert found == (True, [body(30)], bodies([30, 99]))


def test_a_partition_without_its_state_gets_the_subscriptions_of_the_others():
    repository = backed_up(partitions=2, prepare=lambda client: client.subscribe("q", "audit"))
    repository.store.delete(state_file(repository, partition=1))

    async def use(client):
        await client.send_many("q", [b"new"] * 20, keys=[b"%d" % each for each in range(20)])
        found = []
        while messages := await client.receive("q", subscription="audit", max_messages=99, wait=1):
            found += [each.body for each in messages]
        return found

    assert restored(repository, use, accept_loss=True)[1].count(b"new") == 20


def test_a_damaged_newest_manifest_is_passed_over_only_with_consent():
    repository = backed_up()
    _, second, third = repository.backups()
    repository.store.write(f"backups/{third}", b"")
    with pytest.raises(Corrupted, match=f"--accept-loss or --backup {second}"):
        choose_backup(repository, None, accept_loss=False)
    with pytest.raises(Corrupted):
        choose_backup(repository, third, accept_loss=True)
    earlier = repository.manifest(second)
    assert choose_backup(repository, second, accept_loss=False) == (earlier, [])
    assert choose_backup(repository, None, accept_loss=True) == (earlier, [third])


@pytest.mark.parametrize("repairs", [False, True])
def test_an_interrupted_restore_never_hides_its_loss(repairs, monkeypatch):
    repository = backed_up()
    manifest, sound = repository.manifest(), dict(repository.store.files)
    spoil(repository, 14)

    async def interrupt(*_):
        raise asyncio.CancelledError

    async def work(client):
        with monkeypatch.context() as patch:
            patch.setattr(restoring._RestoreRun, "_switch", interrupt)
            with pytest.raises(asyncio.CancelledError):
                await restore(client, repository, manifest, accept_loss=True)
        if repairs:
            repository.store.files.update(sound)
            with pytest.raises(MoveFailed, match="raftq queue delete q --force"):
                await restore(client, repository, manifest, skip_existing=True)
            return
        for _ in range(2):  # The second run finds the queues finished.
            result = await restore(client, repository, manifest, skip_existing=True, accept_loss=True)
            assert result.lost == [LostOffsets("q", 0, 14, 16)]
        assert await drain(client, "q") == bodies(range(14), range(16, 30))

    in_target(work)


def test_a_lost_message_can_be_sent_again_with_its_dedup_id():
    repository = new_repository()

    async def send_all(client):
        return [await client.send("q", body(each), dedup_id=str(each)) for each in range(3)]

    async def work(client):
        await client.create_queue("q", dedup_window=3_600)
        await send_all(client)
        await create(client, repository)

    async def then(client):
        return [each.duplicate for each in await send_all(client)], await drain(client, "q")

    with ServerCluster("n1") as world:
        run(world, work)
    spoil(repository, 1)
    _, (duplicates, delivered) = restored(repository, then, accept_loss=True)
    assert duplicates == [True, False, True]
    assert delivered == bodies([0, 2, 1])


@pytest.mark.parametrize("file", ["piece", "state", "manifest"])
def test_the_next_backup_reports_a_missing_file_or_a_damaged_manifest(file):
    repository = new_repository()

    async def first(client):
        await client.create_queue("q")
        await client.send("q", body(0))
        return await create(client, repository)

    with ServerCluster("n1") as world:
        manifest = run(world, first)
        if file == "manifest":
            name = f"backups/{manifest.name}"
            repository.store.files[name] = b""
        else:
            name = file_with(repository, body(0)) if file == "piece" else state_file(repository)
            del repository.store.files[name]
        with pytest.raises(Corrupted):
            verify(repository, repository.manifest())
        second = run(world, lambda client: create(client, repository))
    assert repository.marked == [name]
    assert name in repository.warnings[0]
    verify(repository, second)
