"""Permissions, credentials and rate limits, without I/O. `raftq.broker.server.access` enforces them.

permissions   grants, and what they allow
scram         logins with passwords and tokens
records       the rows that store users, tokens and quotas in the cluster's metadata
allow_open    the switch that permits a place without authentication
expiry        which token expiry to warn of
rate          token buckets
shares        how much of a shared table one user may take

`pending_connections` chooses which unauthenticated connection a full port evicts.
"""
