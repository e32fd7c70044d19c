"""Followers that were down across compactions keep their messages, so two survivors of three have them all."""

import errno
from dataclasses import replace

import pytest
from support.kept_files import TUNING
from support.server_world import ServerCluster

from raftq.log.host.repair import fetch
from raftq.log.host.repair.serve import RepairServer
from raftq.log.host.snapshots.truncation import truncation_point
from raftq.sim.environment.disk import SimFile

# With enough rows and a backlog that is large beside the jobs, compaction packs the jobs.
# Otherwise it passes the backlog.
COMPACTIONS = {"packing": (replace(TUNING, live_batches=10_000), 40), "passing": (TUNING, 2)}


class Outages:
    """A backlog that grows while other jobs pass. `withheld` has the nodes that no peer serves."""

    def __init__(self, world, monkeypatch, backlog):
        self.world, self.sent, self.withheld, self.served_bytes = world, [], set(), 0
        step, send_entries = RepairServer.step, RepairServer._send_entries

        def withhold(server, request):
            if server._group.nodes.get(request.sender) not in self.withheld:
                step(server, request)

        def count(server, request):
            size = send_entries(server, request)
            self.served_bytes += size
            return size

        # A leader would send the missed entries from its memory, and no snapshot.
        monkeypatch.setattr("raftq.log.raft.log.CACHED_LOG_BYTES", 20_000)
        monkeypatch.setattr("raftq.log.host.snapshots.transfers.SNAPSHOT_KEPT_US", 500_000)
        monkeypatch.setattr(RepairServer, "step", withhold)
        monkeypatch.setattr(RepairServer, "_send_entries", count)

        async def begin(client):
            await client.create_queue("backlog")
            await client.create_queue("jobs", audit_retention=0)
            for _ in range(backlog):
                await self.send(client, 30_000)

        world.carry_out(begin)
        self.leader = world.leader(1)
        self.first, self.second = (name for name in world.names if name != self.leader)

    async def send(self, client, size=10):
        self.sent.append(b"%06d" % len(self.sent) + bytes(size))
        await client.send("backlog", self.sent[-1])

    def pass_jobs(self):
        async def work(client):
            for number in range(36):
                if number % 6 == 0:
                    await self.send(client)
                await client.send("jobs", bytes(8_000))
                await client.ack(await client.receive("jobs", wait=5))

        self.world.carry_out(work)
        self.world.run(3)

    def come_back(self, name):
        self.world.start(name)
        self.world.until(lambda: 1 in self.world.nodes[name].host.groups)
        self.world.until(lambda: self.world.group(name, 1).log.installed_index)
        self.world.run(1)

    def lose_leader(self):
        self.world.kill(self.leader)
        self.withheld.clear()
        for name in self.world.nodes:  # Their pauses have grown while no peer served them.
            fetcher = self.world.group(name, 1).maintenance.repair.fetcher
            fetcher._pauses = fetch._BACKOFF_US.pauses()

    def lose_leader_and_drain(self):
        if self.leader in self.world.nodes:
            self.lose_leader()

        async def drain(client):
            received = []
            while len(received) < len(self.sent):
                messages = await client.receive("backlog", max_messages=100, wait=20)
                assert messages
                received += [bytes(each.body) for each in messages]
            assert received == self.sent

        self.world.until(lambda: any(self.world.group(name, 1).leading for name in self.world.nodes), 90)
        self.world.carry_out(drain)
        assert not self.world.failures


def fail_reads_of(body, monkeypatch):
    real = SimFile.read

    def read(file, position, length):
        data = real(file, position, length)
        if body in data:
            raise OSError(errno.EIO, "Input/output error")
        return data

    monkeypatch.setattr(SimFile, "read", read)


@pytest.mark.parametrize("compaction", COMPACTIONS)
@pytest.mark.parametrize("restarts", [False, True])
def test_two_survivors_that_each_lack_a_stretch_serve_everything(monkeypatch, compaction, restarts):
    tuning, backlog = COMPACTIONS[compaction]
    with ServerCluster(groups=1, tuning=tuning) as world:
        outages = Outages(world, monkeypatch, backlog)
        outages.withheld.update(world.names)
        world.kill(outages.first)
        outages.pass_jobs()
        is_passing = world.group(outages.leader, 1).machine.passing is not None
        assert is_passing == (compaction == "passing")
        outages.come_back(outages.first)
        world.kill(outages.second)
        outages.pass_jobs()
        outages.come_back(outages.second)
        if restarts:
            for name in outages.first, outages.second:
                world.nodes.pop(name)
                world.machines[name].power_loss()
                world.start(name)
        outages.lose_leader_and_drain()


@pytest.mark.parametrize(("compaction", "has_read_errors"), [("packing", False), ("passing", True)])
def test_a_message_whose_commit_its_only_follower_never_learned_survives(monkeypatch, compaction, has_read_errors):
    tuning, backlog = COMPACTIONS[compaction]
    with ServerCluster(groups=1, tuning=tuning) as world:
        outages = Outages(world, monkeypatch, backlog)
        outages.withheld.update(world.names)
        world.kill(outages.first)
        outages.pass_jobs()

        async def send_and_cut_power(client):
            await outages.send(client)
            world.nodes.pop(outages.second)
            world.loop.call_soon(world.machines[outages.second].power_loss)

        world.carry_out(send_and_cut_power)
        # Or the first follower would get that message as an entry after its snapshot.
        leader = world.group(outages.leader, 1)
        world.machines[outages.leader].process.call(leader.snapshotter.take_now)
        acknowledged = leader.applied_index
        outages.come_back(outages.first)
        outages.pass_jobs()
        assert truncation_point(leader.machine) < acknowledged
        outages.come_back(outages.second)
        unconfirmed = world.group(outages.second, 1).log.unconfirmed_entries()
        assert any(outages.sent[-7] in b"".join(entry.vectors) for entry in unconfirmed)
        if has_read_errors:
            outages.lose_leader()
            with monkeypatch.context() as patch:
                fail_reads_of(outages.sent[-7], patch)
                world.run(12)
        outages.lose_leader_and_drain()


def test_a_returning_follower_downloads_only_what_it_missed_and_drops_its_reset(monkeypatch):
    tuning, backlog = COMPACTIONS["packing"]
    with ServerCluster(groups=1, tuning=tuning) as world:
        outages = Outages(world, monkeypatch, backlog)
        world.run(1)
        world.kill(outages.first)
        leader_log = world.group(outages.leader, 1).log
        written_before = leader_log.bytes_written
        outages.pass_jobs()
        outages.come_back(outages.first)
        log = world.group(outages.first, 1).log
        world.until(lambda: not log.holes)
        assert 0 < outages.served_bytes <= leader_log.bytes_written - written_before
        world.run(3)
        world.kill(outages.first)
        world.start(outages.first)
        world.until(lambda: 1 in world.nodes[outages.first].host.groups)
        log = world.group(outages.first, 1).log
        assert (log.installed_index, log.holes, log.damage) == (0, [], ())
