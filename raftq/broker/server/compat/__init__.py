"""What a node does only for clients of earlier releases, or in a cluster below the current feature level.

Today's design can be read without this package. Each module says whom it serves.
"""
