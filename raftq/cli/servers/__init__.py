"""Commands that run a server: a node, a local cluster or the gateway."""
