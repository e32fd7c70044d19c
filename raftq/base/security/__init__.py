"""Permissions, credentials and rate limits, without I/O. `raftq.broker.server.access` enforces them.

permissions           grants, and what they allow
scram                 logins with passwords and tokens
account_rows          the rows that store users, tokens and quotas in the cluster's metadata
user_limits           token buckets, and how much of a shared table one user may take
allow_open            the switch that permits a place without authentication
pending_connections   which unauthenticated connection a full port evicts
"""
