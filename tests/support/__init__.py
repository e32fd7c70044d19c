"""What the tests of several packages share: simulated clusters, real servers and ways to wait.

A helper that only one folder of tests uses stays in that folder.
"""
