"""The path `requests`, which stored receipts name. The wire protocol itself is `raftq.base.wire`."""
