"""The real disk, once with each way of awaiting syncs."""

import asyncio
import contextlib
import errno
import os
import pathlib
import random
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from raftq.base.env import NotOpenedError
from raftq.base.env import disk as disk_module
from raftq.base.env.background_io import AioSync, AioUnavailableError
from raftq.base.env.disk import RealDisk
from raftq.base.limits import IOV_MAX, MIB
from raftq.errors import InvalidArgument


def aio_works(directory):
    try:
        aio = AioSync()
        aio.probe(str(directory))
        aio.close()
    except AioUnavailableError:
        return False
    return True


@pytest.fixture(params=["threads", "aio"])
def disk(request, tmp_path):
    if request.param == "aio" and not aio_works(tmp_path):
        pytest.skip("Linux AIO does not work on this file system")
    disk = RealDisk(str(tmp_path / "data"), sync_method=request.param)
    assert disk.sync_method == request.param
    yield disk
    disk.unlock()


def descriptors():
    return len(list(pathlib.Path("/proc/self/fd").iterdir()))


async def synced(file):
    future = asyncio.get_running_loop().create_future()
    file.sync(future.set_result)
    return await future


def test_dropping_the_cache_keeps_synced_and_unsynced_bytes(disk):
    data = random.Random(1).randbytes(3 * MIB)
    with contextlib.closing(disk.open("file", create=True)) as file:
        file.write(0, [data[:MIB]])
        file.sync_now()
        file.write(MIB, [data[MIB:]])
        file.drop_cache(2 * MIB)
        assert file.read(0, len(data)) == data


def test_chooses_aio_where_it_works_and_threads_elsewhere(tmp_path, monkeypatch):
    disk = RealDisk(str(tmp_path))
    assert disk.sync_method == ("aio" if aio_works(tmp_path) else "threads")
    disk.unlock()

    def locked_down(self):
        raise AioUnavailableError("io_setup: Operation not permitted")

    monkeypatch.setattr(AioSync, "__init__", locked_down)
    disk = RealDisk(str(tmp_path))
    assert disk.sync_method == "threads"
    disk.unlock()


def test_falls_back_when_the_probe_fails(tmp_path, monkeypatch):
    def refuse(self, fd, done):
        raise OSError(errno.EINVAL, "no fsync here")

    monkeypatch.setattr(AioSync, "_submit", refuse)
    disk = RealDisk(str(tmp_path))
    assert disk.sync_method == "threads"
    disk.unlock()


def test_writes_reads_and_sizes(disk):
    file = disk.open("a", create=True)
    file.write(0, [b"one", bytearray(b"two"), memoryview(b"three")])
    file.write(20, [b"far"])
    file.write(3, [])
    assert file.read(0, 11) == b"onetwothree"
    assert file.read(11, 100) == bytes(9) + b"far"
    assert file.read(100, 5) == b""
    assert file.size() == 23
    assert file.path == "a"
    file.close()
    file.close()


def test_more_vectors_than_one_call_takes(disk):
    file = disk.open("a", create=True)
    vectors = [bytes([number % 251]) * (number % 7) for number in range(3 * IOV_MAX + 5)]
    file.write(10, vectors)
    assert file.read(10, 1 << 20) == b"".join(vectors)
    file.close()


def test_a_short_write_is_continued(disk, monkeypatch):
    file = disk.open("a", create=True)
    real = os.pwritev
    monkeypatch.setattr(os, "pwritev", lambda fd, parts, at: real(fd, [b"".join(parts)[:4]], at))
    one = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda fd, data, at: one(fd, bytes(data)[:3], at))
    file.write(2, [b"0123", b"456789", b"ab"])
    assert file.read(2, 100) == b"0123456789ab"
    file.close()


def test_a_write_that_makes_no_progress_is_a_full_disk(disk, monkeypatch):
    file = disk.open("a", create=True)
    monkeypatch.setattr(os, "pwritev", lambda *_: 1)
    monkeypatch.setattr(os, "pwrite", lambda *_: 0)
    with pytest.raises(OSError) as caught:
        file.write(0, [b"abc"])
    assert caught.value.errno == errno.ENOSPC
    file.close()


def test_open_refuses_what_is_missing_and_what_exists(disk):
    with pytest.raises(FileNotFoundError):
        disk.open("a")
    disk.open("a", create=True).close()
    with pytest.raises(FileExistsError):
        disk.open("a", create=True)
    disk.open("a").close()


def test_names_are_sorted_and_directories_nest(disk):
    assert disk.names("group-1") == []
    disk.make_directory("group-1/deep")
    disk.make_directory("group-1/deep")
    for name in ("z", "a", "m"):
        disk.open(f"group-1/{name}", create=True).close()
    assert disk.names("group-1") == ["a", "deep", "m", "z"]
    disk.rename("group-1/z", "group-1/b")
    disk.remove("group-1/a")
    disk.remove("group-1/deep")
    disk.sync_directory("group-1")
    assert disk.names("group-1") == ["b", "m"]


def test_paths_stay_inside(disk):
    for path in ("/etc/passwd", "../x", "a/../../x"):
        with pytest.raises(AssertionError):
            disk.open(path)


def test_a_completion_comes_later_and_at_most_one_is_outstanding(disk):
    async def main():
        file = disk.open("a", create=True)
        file.write(0, [b"x" * 10_000])
        results = []
        file.sync(results.append)
        assert results == []
        with pytest.raises(AssertionError, match="at most one sync"):
            file.sync(results.append)
        other = disk.open("b", create=True)
        async with asyncio.timeout(60):
            while not results:
                await synced(other)
        other.close()
        assert results == [None]
        assert await synced(file) is None
        file.sync_now()
        file.close()

    asyncio.run(main())


def test_a_file_closed_with_a_sync_outstanding_still_completes(disk):
    async def main():
        loop = asyncio.get_running_loop()
        for number in range(50):
            file = disk.open(f"f{number}", create=True)
            file.write(0, [b"x" * 100])
            future = loop.create_future()
            file.sync(future.set_result)
            file.close()
            # The next file must not be given the descriptor that is still being synced.
            other = disk.open(f"g{number}", create=True)
            assert await future is None
            other.write(0, [b"other"])
            assert other.read(0, 5) == b"other"
            other.close()

    before = descriptors()
    asyncio.run(main())
    disk.unlock()
    assert descriptors() <= before


def test_unlock_waits_for_what_is_outstanding_and_delivers_it(disk):
    async def main():
        files = [disk.open(f"f{number}", create=True) for number in range(20)]
        results = []
        for file in files:
            file.write(0, [bytes(100_000)])
            file.sync(results.append)
            file.close()
        disk.unlock()
        assert results == [None] * 20

    asyncio.run(main())


def test_a_failed_sync_is_reported(tmp_path, monkeypatch):
    def failing(fd):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(disk_module, "sync_data", failing)
    disk = RealDisk(str(tmp_path), sync_method="threads")

    async def main():
        file = disk.open("a", create=True)
        error = await synced(file)
        assert isinstance(error, OSError)
        assert error.errno == errno.EIO
        with pytest.raises(OSError):
            file.sync_now()
        file.close()

    asyncio.run(main())
    disk.unlock()


def test_prepare_writes_zeros(disk):
    async def main():
        future = asyncio.get_running_loop().create_future()
        disk.prepare("spare", 9 * MIB + 17, future.set_result, written=True)
        assert await future is None
        file = disk.open("spare")
        assert file.size() == 9 * MIB + 17
        assert file.read(0, 1000) == bytes(1000)
        assert file.read(9 * MIB, 100) == bytes(17)
        file.close()
        # The blocks are written, not holes.
        assert (disk._root / "spare").stat().st_blocks * 512 >= 9 * MIB

    asyncio.run(main())


def test_prepare_reports_failures_and_leaves_nothing(disk, monkeypatch):
    async def prepared(name):
        future = asyncio.get_running_loop().create_future()
        disk.prepare(name, MIB, future.set_result, written=True)
        return await future

    async def main():
        disk.open("there", create=True).close()
        assert isinstance(await prepared("there"), FileExistsError)
        assert disk.names("") == ["there"]

        def full(*_):
            raise OSError(errno.ENOSPC, "No space left on device")

        monkeypatch.setattr(os, "posix_fallocate", full)
        error = await prepared("other")
        assert error.errno == errno.ENOSPC
        assert disk.names("") == ["there"]

    asyncio.run(main())


@pytest.mark.parametrize("number", [errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS, None])
@pytest.mark.parametrize("written", [True, False])
def test_prepare_works_without_fallocate(tmp_path, monkeypatch, number, written):
    def refuse(*_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "posix_fallocate", refuse, raising=False)
    if number is None:
        monkeypatch.delattr(os, "posix_fallocate")
    disk = RealDisk(str(tmp_path), sync_method="threads")

    async def main():
        done = asyncio.get_running_loop().create_future()
        disk.prepare("spare", 70_000, done.set_result, written=written)
        assert await done is None

    asyncio.run(main())
    disk.unlock()
    assert (tmp_path / "spare").read_bytes() == bytes(70_000)


def test_failed_reads_are_repeated_only_on_request_and_for_a_limited_time(tmp_path, monkeypatch):
    (tmp_path / "a").write_bytes(b"content")
    disk, real, errors = RealDisk(str(tmp_path), sync_method="threads"), os.pread, []

    def pread(*arguments):
        if errors:
            raise OSError(errors.pop(), "Input/output error")
        return real(*arguments)

    monkeypatch.setattr(os, "pread", pread)
    with contextlib.closing(disk.open("a")) as file:
        with disk.retrying_reads(600):
            errors += [errno.EIO] * 2
            assert file.read(0, 100) == b"content"
            with pytest.raises(FileNotFoundError):
                disk.open("missing")
        errors.append(errno.EIO)
        with pytest.raises(OSError, match="Input/output"):
            file.read(0, 100)
        errors += [errno.EIO] * 100
        with disk.retrying_reads(0.01), pytest.raises(OSError, match="Input/output"):
            file.read(0, 100)
    disk.unlock()


def test_unlock_gives_up_a_long_prepare(disk, monkeypatch):
    syncs, is_syncing = [], threading.Event()

    def sync_until_unlock(fd):
        syncs.append(fd)
        is_syncing.set()
        disk._stopping.wait(60)

    async def main():
        results = []
        monkeypatch.setattr(disk_module, "sync_data", sync_until_unlock)
        disk.prepare("spare", 4 * disk_module.ZEROS_SYNC_BYTES, results.append, written=True)
        assert is_syncing.wait(60)
        disk.unlock()
        assert len(syncs) == 1
        assert [error.errno for error in results] == [errno.ECANCELED]
        assert disk.names("") == []

    asyncio.run(main())


def test_a_discarded_file_is_gone_at_once_and_freed_by_another_thread(disk, monkeypatch):
    closing, close = [], os.close

    def noted(fd):
        closing.append(threading.current_thread())
        close(fd)

    async def main():
        disk.open("large", create=True).close()
        monkeypatch.setattr(os, "close", noted)
        disk.discard("large")
        assert disk.names("") == []
        with pytest.raises(FileNotFoundError):
            disk.discard("large")
        disk.unlock()
        assert closing
        assert closing[0] is not threading.main_thread()

    asyncio.run(main())


def test_after_discards_waits_until_the_files_have_left_the_directory(disk, tmp_path):
    async def main():
        file = disk.open("large", create=True)
        file.write(2 * MIB, [b"x"])
        file.close()
        disk.discard("large")
        left = asyncio.get_running_loop().create_future()
        disk.after_discards(lambda _: left.set_result(list(tmp_path.rglob("discarded-*"))))
        assert not left.done()
        assert await left == []
        disk.unlock()

    asyncio.run(main())


def test_a_large_file_is_freed_in_steps(disk, monkeypatch):
    sizes, truncate = [], os.ftruncate

    async def main():
        loop, is_empty = asyncio.get_running_loop(), asyncio.Event()

        def noted(fd, size):
            sizes.append(size)
            truncate(fd, size)
            if not size:
                loop.call_soon_threadsafe(is_empty.set)

        file = disk.open("large", create=True)
        file.write(2 * MIB, [b"x"])
        file.close()
        monkeypatch.setattr(os, "ftruncate", noted)
        disk.discard("large")
        await is_empty.wait()
        disk.unlock()

    asyncio.run(main())
    assert sizes == [2 * MIB, MIB, 0]


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_files_that_wait_to_be_freed_keep_a_name(disk, tmp_path, monkeypatch):
    """A killed node's peers see its links close only after the kernel has freed its unlinked files."""
    is_freeing, may_go_on = threading.Event(), threading.Event()

    def slow(_fd, _size):
        is_freeing.set()
        may_go_on.wait(60)

    def unlinked():
        found = []
        for descriptor in Path("/proc/self/fd").iterdir():
            with contextlib.suppress(OSError):
                found.append(str(descriptor.readlink()))
        return [each for each in found if each.startswith(f"{tmp_path}/") and "(deleted)" in each]

    async def main():
        monkeypatch.setattr(os, "ftruncate", slow)
        for name in "abcdef":
            file = disk.open(name, create=True)
            file.write(2 * MIB, [b"x"])
            file.close()
            disk.discard(name)
        try:
            assert is_freeing.wait(60)
            assert unlinked() == []
            assert disk.names("") == []
        finally:
            may_go_on.set()
            disk.unlock()
        assert unlinked() == list((tmp_path / "data").iterdir()) == []

    asyncio.run(main())


@pytest.mark.parametrize("in_loop", [True, False])
def test_files_that_a_killed_process_left_waiting_are_freed(disk, tmp_path, in_loop):
    for name in "discarded-0123", "node":
        (tmp_path / "data" / name).write_bytes(bytes(2 * MIB))

    def start_and_stop():
        disk.lock()
        disk.unlock()

    async def main():
        start_and_stop()

    if in_loop:
        asyncio.run(main())
    else:
        start_and_stop()
    assert sorted(each.name for each in (tmp_path / "data").iterdir()) == ["lock", "node"]


def test_a_file_that_cannot_be_moved_aside_is_removed_at_once(disk, tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EXDEV, "another file system")

    disk.open("large", create=True).close()
    monkeypatch.setattr(os, "rename", refuse)
    disk.discard("large")
    assert list((tmp_path / "data").iterdir()) == []


def test_a_discarded_file_stays_whole_for_open_handles_and_hard_links(disk, tmp_path):
    async def main():
        file = disk.open("read", create=True)
        file.write(0, [bytes(MIB), b"end"])
        disk.open("linked", create=True).write(0, [bytes(MIB), b"end"])
        (tmp_path / "backup").hardlink_to(tmp_path / "data" / "linked")
        disk.discard("read")
        disk.discard("linked")
        disk.unlock()
        assert file.read(MIB, 10) == b"end"
        assert (tmp_path / "backup").stat().st_size == MIB + 3
        file.close()

    asyncio.run(main())


def test_the_lock_names_its_holder(disk, tmp_path):
    disk.lock()
    other = RealDisk(str(tmp_path / "data"))
    with pytest.raises(InvalidArgument, match=f"in use by process {os.getpid()}"):
        other.lock()
    disk.unlock()
    other.lock()
    other.unlock()


def test_the_lock_holds_between_processes(disk, tmp_path):
    program = (
        "import sys\nfrom raftq.base.env.disk import RealDisk\n"
        "disk = RealDisk(sys.argv[1])\ndisk.lock()\nprint('locked', flush=True)\nsys.stdin.read()\n"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program, str(tmp_path / "data")],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
    ) as child:
        assert child.stdout.readline() == b"locked\n"
        with pytest.raises(InvalidArgument, match=f"process {child.pid}"):
            disk.lock()
        # A killed process gives the directory back.
        child.kill()
        child.wait()
        disk.lock()


def test_free_bytes(disk):
    assert disk.free_bytes() > 0


def fail_with_eio(*_):
    raise OSError(errno.EIO, "Input/output error")


def test_free_space_keeps_its_last_value_through_an_error(disk, monkeypatch):
    before = disk.free_bytes()
    monkeypatch.setattr(os, "statvfs", fail_with_eio)
    assert disk.free_bytes() == before


def test_a_directory_that_cannot_be_opened_is_no_failed_sync(disk, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", fail_with_eio)
        with pytest.raises(NotOpenedError):
            disk.sync_directory("")


def test_many_files_under_stress(disk):
    """Random writes and syncs of many files for a second: each completion comes once, for its file."""

    async def writer(file, seed, until):
        choose = random.Random(seed)
        end = 0
        rounds = 0
        while time.monotonic() < until:
            piece = choose.randbytes(choose.randrange(1, 20_000))
            file.write(end, [piece])
            end += len(piece)
            assert await synced(file) is None
            assert file.read(end - len(piece), len(piece)) == piece
            rounds += 1
        file.close()
        return rounds

    async def main():
        until = time.monotonic() + 1
        files = [disk.open(f"f{number}", create=True) for number in range(24)]
        tasks = [asyncio.ensure_future(writer(file, number, until)) for number, file in enumerate(files)]
        return [await task for task in tasks]

    rounds = asyncio.run(main())
    assert min(rounds) > 0


async def tried(disk):
    result = asyncio.get_running_loop().create_future()
    disk.try_write(result.set_result)
    return await result


@pytest.mark.parametrize("error", [None, OSError(errno.EIO, "failed")])
def test_a_trial_reports_its_sync_and_leaves_no_file(disk, tmp_path, monkeypatch, error):
    sizes = []

    def sync(fd):
        sizes.append(os.fstat(fd).st_size)
        if error:
            raise error

    monkeypatch.setattr(disk_module, "sync_data", sync)
    disk.make_directory("group-1")
    (tmp_path / "data" / "discarded-0000000000000000").write_bytes(b"left by a crash")
    assert asyncio.run(tried(disk)) is error
    assert sizes == [4096]
    assert [each.name for each in (tmp_path / "data").rglob("*")] == ["group-1"]


def test_a_trial_that_hangs_delays_neither_the_loop_nor_unlock(disk, monkeypatch):
    syncing, released = threading.Event(), threading.Event()
    monkeypatch.setattr(disk_module, "sync_data", lambda _: (syncing.set(), released.wait()))

    async def main():
        trial = asyncio.create_task(tried(disk))
        await asyncio.to_thread(syncing.wait)
        assert disk.names("") == []
        disk.unlock()
        assert not trial.done()
        released.set()
        assert await trial is None

    asyncio.run(main())
