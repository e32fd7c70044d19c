"""The applications that `bench.flows` runs, each in its sender and in a worker."""
