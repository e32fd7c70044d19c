"""The Amazon SQS API, in its JSON and query protocols. docs/guide/sqs.md lists the differences from AWS.

One HTTP request:
    endpoint            authenticates, decodes, dispatches and responds
    authentication      finds its user by AWS Signature Version 4
    call                the context of an operation, and the metadata cache
    replies             encoding as JSON or XML
    errors              SQS error codes
The operations, each beside its request shape:
    queue_operations    create, configure, list and delete queues
    send_operations     send messages
    receive_operation   receive them
    settle_operations   delete them, and change their visibility
    move_tasks          redrive dead letters
    permissions         queue policies
Coalescing concurrent requests:
    publishing          sends
    polling             receives and long polls
    handle_changes      deletions and visibility changes
SQS's terms in raftq's:
    sqs_queue           a queue, and names like `orders~billing`
    attributes          queue attributes as raftq options and labels (a queue's key-value tags)
    sqs_message         a message's body, attributes and id
"""
