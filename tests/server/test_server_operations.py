"""The registry of CONTROL operations."""

from raftq.wire import operations as ops


def test_a_node_serves_exactly_the_declared_operations(world):
    dispatcher = world.nodes["n1"].dispatcher
    served = dispatcher.handlers | dispatcher.callbacks.handlers
    assert served.keys() == ops.OPERATIONS.keys() | ops.NODE_OPERATIONS.keys()
