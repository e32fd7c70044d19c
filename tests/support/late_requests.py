"""Delivers a request to a simulated node after its client has given it up."""

from raftq.broker.server.listener import ClientConnection


def hold_first_request(monkeypatch, operation, *, is_cut=False):
    """Play a proxy that keeps a connection's input from the node, and its end. Return what delivers the request."""
    held = []
    dispatch = ClientConnection._dispatch
    lose = ClientConnection.connection_lost

    def hold_first(connection, frame, read_at):
        if not held and operation in bytes(frame.body):
            held.append((connection, frame._replace(body=memoryview(bytes(frame.body)))))
            if is_cut:
                connection.abort()
        if not held or connection is not held[0][0]:
            dispatch(connection, frame, read_at)

    def lose_others(connection, error):
        if not held or connection is not held[0][0]:
            lose(connection, error)

    monkeypatch.setattr(ClientConnection, "_dispatch", hold_first)
    monkeypatch.setattr(ClientConnection, "connection_lost", lose_others)

    def deliver():
        [(connection, frame)] = held
        dispatch(connection, frame, connection._monotonic())

    return deliver
