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
    "raftq.ids": ["raftq.errors"],
    "raftq.errors": ["raftq.limits"],
    "raftq.machine": ["raftq.batch"],
    "raftq.batch": ["raftq.env"],
    "raftq.batch.format": ["raftq.batch.builder"],
    "raftq.queue.machine": [
        "raftq.batch.format",
        "raftq.observability",
        "raftq.raft",
        "raftq.placement",
        "raftq.env",
        "time",
    ],
    "raftq.storage.segment": [
        "raftq.observability",
        "raftq.raft.core",
        "raftq.wire",
        "raftq.machine",
        "os",
    ],
    "raftq.raft.core": ["raftq.machine", "asyncio", "random", "logging"],
    "raftq.placement.ring": ["raftq.batch", "os"],
    "raftq.metadata.nodes": ["raftq.batch", "raftq.queue", "threading"],
    "raftq.wire.frame": ["raftq.env", "raftq.machine", "raftq.raft.core", "raftq.raft", "socket"],
    "raftq.env.disk": ["raftq.storage"],
    "raftq.host.host": [
        "raftq.queue",
        "raftq.metadata",
        "raftq.placement",
        "raftq.batch",
        "time",
        "raftq.presence",
        "pysyncobj",
    ],
    "raftq.presence.replica": ["raftq.host", "raftq.env", "time"],
    "raftq.server.node": ["raftq.client", "raftq.sim", "pyarrow"],
    "raftq.client.producer": [
        "raftq.server",
        "raftq.storage",
        "raftq.raft.core",
        "raftq.machine",
        "threading",
        "raftq",
        "raftq.past",
    ],
    "raftq.past.files": ["raftq.server"],
    "raftq.past.record": ["raftq.raft.core", "time"],
    "raftq.embedded.node": ["raftq.spark", "raftq.host"],
    "raftq.spark.reader": ["raftq.server", "raftq.metadata", "raftq.sim", "raftq.raft.core"],
    "raftq.cli.main": ["raftq.host"],
    "raftq.sim.run": ["raftq.cli"],
    "raftq.sim.checks.ledger": ["raftq.sim.deployment.cluster"],
    "raftq": ["raftq.server"],
    "raftq.queue.state.group": ["raftq.queue.consuming.settle"],
    "raftq.queue.consuming.deliver": ["raftq.queue.producing.publish"],
    "raftq.server.context": ["raftq.server.node"],
    "raftq.server.routing.router": ["raftq.server.handlers.publish"],
    "raftq.server.handlers.coalesce": ["raftq.server.listener"],
    "raftq.server.stats.node_stats": ["raftq.server.controller.leader_balance"],
    "raftq.server.controller.reconcile": ["raftq.server.admin.queues"],
    "raftq.host.repair.fetch": ["raftq.host.group"],
    "raftq.jobs.task": ["raftq.client.transport.routing"],
    "raftq.calls.scan": ["raftq.client.results"],
    "raftq.worker.pool": ["raftq.client.consuming.scheduler", "raftq.calls.format"],
    "raftq.gateway.app": ["raftq.client.partitions"],
    "raftq.contrib.kombu.channel": ["raftq.client.message"],
}
ALLOWED = {
    "raftq.queue.machine": ["raftq.machine", "raftq.batch", "raftq.errors", "raftq.ids"],
    "raftq.metadata.nodes": ["raftq.machine", "raftq.placement", "raftq.limits"],
    "raftq.wire.peer": ["raftq.batch", "raftq.raft.messages", "raftq.raft.entry"],
    "raftq.storage.log": ["raftq.env", "raftq.batch", "raftq.raft.ready"],
    "raftq.host.host": ["raftq.env", "raftq.raft", "raftq.storage", "raftq.wire", "raftq.machine"],
    "raftq.host.alarms": ["raftq.observability"],
    "raftq.presence.replica": ["raftq.wire", "raftq.limits", "raftq.errors", "pysyncobj"],
    "raftq.batch": ["io", "raftq.batch.builder", "raftq.batch.format"],
    "raftq.env.disk": ["os", "threading", "time", "asyncio"],
    "raftq.server.node": ["raftq.host", "raftq.queue", "raftq.metadata", "raftq.placement"],
    "raftq.client.transport.routing": ["raftq.wire", "raftq.batch", "raftq.placement", "asyncio"],
    "raftq.client.blocking.bridge": ["raftq.env", "raftq.client.transport.routing"],
    "raftq.past.record": ["raftq.client", "raftq.storage", "raftq.queue", "raftq.raft.entry"],
    "raftq.embedded.node": ["raftq.server", "raftq.client"],
    "raftq.spark.usage": ["raftq.client", "raftq.batch", "raftq.storage", "raftq.queue", "pyspark"],
    "raftq.sim.run": ["raftq.server", "raftq.client", "raftq.raft", "raftq.env", "random"],
    "raftq.cli.main": ["raftq", "raftq.embedded", "raftq.sim", "raftq.spark", "raftq.past"],
    "raftq": ["raftq.client", "raftq.errors"],
    "raftq.jobs.task": ["raftq", "raftq.client.internal.requests"],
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
    for module in grimp.build_graph(
        "raftq", include_external_packages=True, cache_dir=None
    ).modules:
        empty.add_module(module)

    def check(*imports):
        graph = copy.deepcopy(empty)
        for importer, imported in imports:
            graph.add_import(
                importer=importer, imported=imported, line_number=1, line_contents="import"
            )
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


@pytest.mark.parametrize(
    "package", ["client.transport", "queue.commands", "server.admin", "sim.checks"]
)
def test_a_cycle_is_found(violations, package):
    one, other = f"raftq.{package}.one", f"raftq.{package}.other"
    assert list(violations((one, other))) == []
    assert {kind for kind, _ in violations((one, other), (other, one))} == {"acyclic_siblings"}


@pytest.mark.parametrize("module", ["raftq.utils", "raftq.server.utils"])
def test_a_module_without_a_layer_is_found(violations, module):
    broken = list(violations((module, "typing")))
    assert broken
    for kind, details in broken:  # A package at the top needs both a part and a layer.
        assert kind == "layers"
        assert repr(module) in details


def test_allowed_imports_break_no_contract(violations):
    assert list(violations(*pairs(ALLOWED))) == []
