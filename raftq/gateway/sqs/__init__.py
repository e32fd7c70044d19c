"""The Amazon SQS API, in its JSON and query protocols. docs/guide/sqs.md lists the differences from AWS.

endpoint      one HTTP request: authenticate, decode, dispatch, respond
requests, forms      decoding of JSON and of form parameters
replies       encoding as JSON or XML
queues, sending, receiving, settling, moves, permissions      the operations, each beside its request shape
subscription_moves, returning, kept_letters      the parts of move tasks, which redrive dead letters
publishing    coalesces concurrent sends into raftq batches
polling       coalesces concurrent receives and long polls
lease_changes coalesces concurrent deletions and visibility changes
batches       the entries of batch operations
message_ids   MessageId and SequenceNumber
sqs_queue     a queue in SQS terms
subscriptions, filter_policy      names like `orders~billing`, and their filters
attributes    queue attributes as raftq options and labels (a queue's key-value tags)
redrive, sse  the attributes for dead-letter queues and for encryption
scopes        deduplication ids, and changes of DeduplicationScope
documents     long attributes in several labels
content       message attributes as raftq headers
call          the context of an operation, and the metadata cache
authentication, signature      finds a request's user by AWS Signature Version 4
errors        SQS error codes
"""
