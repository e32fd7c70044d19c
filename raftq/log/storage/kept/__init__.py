"""Kept files hold the old batches that a replica still needs after it has deleted their log entries.

Without them, one old message, such as a dead letter, would hold every later entry on disk. With them,
a truncation may go past that message: each replica first copies its batch to a kept file.

    offsets    0 . . . 7 . . . . . 31 32 . . | 40 41 42 43 ...
               kept files: 7, 31 and 32      | the log

A gap below the log is normally settled messages, but may be a loss. Only the state machine can tell.
Here a message is live while a consumer or an audit may read it, and dead afterwards; a dead letter is live.
Decision 0033 has the reasons for the design.

kept_format  encodes a kept file and the manifest
files        finds and verifies batches; it writes nothing, so offline tools use it too
writer       writes one file
kept_store   owns a running replica's files, and knows whether they are complete
lookup       joins the files with the log, and tells harmless gaps from losses
splitting    stores only the live messages of a mostly dead batch
copying      copies batches from the log before their entries are deleted
merging      rewrites files that are small, half dead or damaged, or for erasure any with a dead message
salvage      reads damaged files and writes new ones, for a forced recovery

Long operations are generators. Each step yields its cost in bytes, by which the caller throttles it:
1 for a step that reads or writes little, and 0 while it waits for the disk.
"""
