"""The public path of `reader`, which reads data directories. The storage itself is `raftq.log.storage`."""
