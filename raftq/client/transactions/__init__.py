"""Transactions, which acknowledge and send messages atomically, and conditional appends.

- `transaction`: the public `Transaction`. `transaction_buffer`: its sends.
- `append`: one validated append.
- `commit`: the request that applies a transaction or an append, its Raft group and its result.
- `shared_commits`: lets concurrent ones share a commit.
"""
