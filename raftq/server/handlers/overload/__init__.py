"""Admits sends and transactions only as fast as their group commits them.

A write that has entered a log or a link cannot be taken back, so its sender's timeout has an unknown
outcome. A write therefore waits before it, where it can still be refused as "not_applied". A client that
was refused calls `wait_for_room` before it sends a body again.

    waiting_room   the writes and calls that wait for one destination
    forwarded      a leader on another node, as a destination
    foresight      the limits that would refuse a write whose sender asks first
    admission      a node's waiting rooms, and the handler of `wait_for_room`

Acks and deliveries never wait here.
"""
