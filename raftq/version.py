"""The version of raftq. A literal, because importing `importlib.metadata` slows every start."""

VERSION = "0.10.0"
