"""What the nodes of a standby site do; see docs/decisions/0021-standby-site.md."""
