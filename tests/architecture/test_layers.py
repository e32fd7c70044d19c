"""Goal: the code keeps the import contracts in importlinter.toml, and they catch what they should.

Method: import-linter checks the real tree once. The other tests add imports to a graph that has the
real modules and no imports, and run the contracts on it in this process.
"""

import copy
import subprocess
import sys
from pathlib import Path

import grimp
import pytest
from importlinter.api import read_configuration
from importlinter.contracts.acyclic_siblings import AcyclicSiblingsContract
from importlinter.contracts.forbidden import ForbiddenContract
from importlinter.contracts.independence import IndependenceContract
from importlinter.contracts.layers import LayersContract
from importlinter.contracts.protected import ProtectedContract

ROOT = Path(__file__).resolve().parents[2]
CONTRACT_TYPES = {
    "layers": LayersContract,
    "protected": ProtectedContract,
    "forbidden": ForbiddenContract,
    "independence": IndependenceContract,
    "acyclic_siblings": AcyclicSiblingsContract,
}
FORBIDDEN = {
    "raftq.base.ids": ["raftq.base.limits"],
    "raftq.errors": ["raftq.base.limits"],
    "raftq.log.machine": ["raftq.base.batch"],
    "raftq.base.batch": ["raftq.base.env"],
    "raftq.base.batch.format": ["raftq.base.batch.builder"],
    "raftq.broker.queue.machine": [
        "raftq.base.batch.format",
        "raftq.base.observability",
        "raftq.log.raft",
        "raftq.log.log_replay",
        "raftq.base.placement",
        "raftq.base.env",
        "time",
    ],
    "raftq.log.storage.segment": [
        "raftq.base.observability",
        "raftq.log.raft.core",
        "raftq.base.wire",
        "raftq.log.machine",
        "os",
    ],
    "raftq.log.raft.core": ["raftq.log.machine", "asyncio", "random", "logging"],
    "raftq.base.placement.ring": ["raftq.base.batch", "os"],
    "raftq.broker.metadata.nodes": ["raftq.base.batch", "raftq.broker.queue", "threading"],
    "raftq.base.wire.frame": ["raftq.base.env", "raftq.log.machine", "raftq.log.raft.core", "raftq.log.raft", "socket"],
    "raftq.base.env.disk": ["raftq.log.storage"],
    "raftq.log.host.host": [
        "raftq.broker.queue",
        "raftq.broker.metadata",
        "raftq.base.placement",
        "raftq.base.batch",
        "time",
        "raftq.broker.presence",
        "pysyncobj",
    ],
    "raftq.broker.presence.replica": ["raftq.log.host", "raftq.base.env", "time"],
    "raftq.broker.server.node": ["raftq.client", "raftq.sim", "pyarrow"],
    "raftq.client.producing.producer": [
        "raftq.broker.server",
        "raftq.log.storage",
        "raftq.log.raft.core",
        "raftq.log.machine",
        "threading",
        "raftq",
        "raftq.past",
    ],
    "raftq.past.files": ["raftq.broker.server", "raftq.jobs.calls.format", "raftq.checks"],
    "raftq.copies.backup": ["raftq.copies.stores", "raftq.worker", "raftq.gateway"],
    "raftq.copies.stores": ["raftq.client"],
    "raftq.past.recorded_log": ["raftq.log.raft.core", "time"],
    "raftq.embedded.node": ["raftq.spark", "raftq.log.host"],
    "raftq.spark.reader": ["raftq.broker.server", "raftq.broker.metadata", "raftq.sim", "raftq.log.raft.core"],
    "raftq.spark.usage": ["raftq.log.machine", "raftq.jobs.task", "raftq.contrib"],
    "raftq.cli.main": ["raftq.log.host", "raftq.log.machine"],
    "raftq.sim.simulation": ["raftq.cli", "raftq.copies.stores", "raftq.past.files", "raftq.spark"],
    "raftq.sim.checks.message_ledger": ["raftq.sim.deployment.sim_cluster"],
    "raftq": ["raftq.broker.server"],
    "raftq.broker.queue.state.group": ["raftq.broker.queue.consuming.settle"],
    "raftq.broker.queue.consuming.deliver": ["raftq.broker.queue.producing.publish"],
    "raftq.broker.server.context": ["raftq.broker.server.node"],
    "raftq.broker.server.routing.router": ["raftq.broker.server.handlers.publish"],
    "raftq.broker.server.handlers.publish": ["raftq.broker.server.listener"],
    "raftq.broker.server.stats.node_stats": ["raftq.broker.server.controller.leader_transfers"],
    "raftq.broker.server.controller.reconcile": ["raftq.broker.server.admin.queue_operations"],
    "raftq.log.host.repair.fetch": ["raftq.log.host.group"],
    "raftq.jobs.task": ["raftq.client.transport.routing", "raftq.embedded"],
    "raftq.jobs.calls.scan": ["raftq.client.results"],
    "raftq.worker.pool": ["raftq.client.consuming.scheduler", "raftq.jobs.calls.format"],
    "raftq.gateway.app": ["raftq.client.partitions", "raftq.federation.member_client", "raftq.jobs.task"],
    "raftq.contrib.kombu.channel": ["raftq.client.message"],
}
ALLOWED = {
    "raftq.broker.queue.machine": ["raftq.log.machine", "raftq.base.batch", "raftq.errors", "raftq.base.ids"],
    "raftq.broker.metadata.nodes": ["raftq.log.machine", "raftq.base.placement", "raftq.base.limits"],
    "raftq.base.wire.peer": ["raftq.base.batch"],
    "raftq.log.host.transport.raft_messages": ["raftq.base.wire", "raftq.log.raft.messages", "raftq.log.raft.entry"],
    "raftq.log.storage.log": ["raftq.base.env", "raftq.base.batch", "raftq.log.raft.ready"],
    "raftq.log.host.host": [
        "raftq.base.env",
        "raftq.log.raft",
        "raftq.log.storage",
        "raftq.base.wire",
        "raftq.log.machine",
    ],
    "raftq.log.host.replica_health": ["raftq.base.observability"],
    "raftq.broker.presence.replica": ["raftq.base.wire", "raftq.base.limits", "raftq.errors", "pysyncobj"],
    "raftq.base.batch": ["io", "raftq.base.batch.builder", "raftq.base.batch.format"],
    "raftq.base.env.disk": ["os", "threading", "time", "asyncio"],
    "raftq.broker.server.node": [
        "raftq.log.host",
        "raftq.broker.queue",
        "raftq.broker.metadata",
        "raftq.base.placement",
    ],
    "raftq.client.transport.routing": ["raftq.base.wire", "raftq.base.batch", "raftq.base.placement", "asyncio"],
    "raftq.client.thread_bridge": ["raftq.base.env", "raftq.client.transport.routing"],
    "raftq.past.recorded_log": ["raftq.client", "raftq.log.storage", "raftq.broker.queue", "raftq.log.raft.entry"],
    "raftq.embedded.node": ["raftq.broker.server", "raftq.client"],
    "raftq.spark.usage": ["raftq.client", "raftq.base.batch", "raftq.log.storage", "raftq.broker.queue", "pyspark"],
    "raftq.sim.simulation": ["raftq.broker.server", "raftq.client", "raftq.log.raft", "raftq.base.env", "random"],
    "raftq.cli.main": ["raftq", "raftq.embedded", "raftq.sim", "raftq.spark", "raftq.past"],
    "raftq": ["raftq.client", "raftq.errors"],
    "raftq.jobs.task": ["raftq", "raftq.client.internal.control_requests"],
}


def pairs(table):
    return [(importer, imported) for importer, modules in table.items() for imported in modules]


@pytest.fixture(scope="module")
def violations():
    """A function from imports to the (type, details) of each contract that they break."""
    configuration = read_configuration(str(ROOT / "importlinter.toml"))
    contracts = [
        (
            options["type"],
            CONTRACT_TYPES[options["type"]](
                options["name"],
                configuration["session_options"],
                {**options, "unmatched_ignored_imports_alerting": "none"},
            ),
        )
        for options in configuration["contracts_options"]
    ]
    empty = grimp.ImportGraph()
    for module in grimp.build_graph("raftq", include_external_packages=True, cache_dir=None).modules:
        empty.add_module(module)

    def check(*imports):
        graph = copy.deepcopy(empty)
        for importer, imported in imports:
            graph.add_import(importer=importer, imported=imported, line_number=1, line_contents="import")
        for kind, contract in contracts:
            result = contract.check(copy.deepcopy(graph), verbose=False)
            if not result.kept:
                yield kind, repr(result.metadata)

    assert list(check()) == [], "without imports no contract is broken"
    return check


@pytest.mark.end_to_end
def test_the_tree_keeps_every_contract():
    command = [Path(sys.executable).with_name("lint-imports"), "--no-logo", "--no-cache"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(("importer", "imported"), pairs(FORBIDDEN))
def test_a_bad_import_is_found(violations, importer, imported):
    link = f"'importer': {importer!r}, 'imported': {imported!r}"
    assert any(link in details for _, details in violations((importer, imported)))


@pytest.mark.parametrize("package", ["client.transport", "broker.queue.commands", "broker.server.admin", "sim.checks"])
def test_a_cycle_is_found(violations, package):
    one, other = f"raftq.{package}.one", f"raftq.{package}.other"
    assert list(violations((one, other))) == []
    assert {kind for kind, _ in violations((one, other), (other, one))} == {"acyclic_siblings"}


@pytest.mark.parametrize("module", ["raftq.utils", "raftq.broker.server.utils"])
def test_a_module_without_a_layer_is_found(violations, module):
    broken = list(violations((module, "typing")))
    assert broken
    for kind, details in broken:
        assert kind == "layers"
        assert repr(module) in details


def test_allowed_imports_break_no_contract(violations):
    assert list(violations(*pairs(ALLOWED))) == []
