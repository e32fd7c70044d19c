"""Kept files: the batches that a release has passed, beside the log. Decision 0033 has the reasons.

format     the bytes of a kept file and of the manifest
files      finds and verifies batches; read-only, so offline tools use it too
writer     writes one file
store      a running replica's files, and whether they are complete
needs      what the files ask of a state machine
lookup     joins them with the log, and checks the gaps
copying    copies batches from the log before it is released
merging    rewrites files that are small, half dead or damaged

Long operations are generators, which yield the bytes of each step, or 0 while they wait for the disk.
"""
