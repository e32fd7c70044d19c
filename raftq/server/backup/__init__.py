"""What nodes do for `raftq backup`; see docs/decisions/0020-online-backup.md."""
