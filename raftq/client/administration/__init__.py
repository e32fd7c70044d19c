"""The client's methods for managing queues, nodes and users.

`queue_admin`, `chosen_messages`, `user_admin` and `cluster_admin` have the public methods. The other modules carry out
single calls of those.
"""
