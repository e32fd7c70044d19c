"""Admits sends and transactions only as fast as their group commits them.

A write that has entered a log or a link cannot be taken back, so its sender's timeout has an unknown
outcome. A write therefore waits before that, where it can still be refused as "not_applied". A client that
was refused requests capacity with the operation `wait_for_room` before it sends a body again.

    admission_queue   the writes and calls that wait for one group
    forwarded         the writes in flight to a leader on another node
    precheck          tells such a client which limit would refuse its write
    admission         all admission queues of a node, and the handler of `wait_for_room`

Acks and deliveries never wait here.
"""
