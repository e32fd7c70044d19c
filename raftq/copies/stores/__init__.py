"""Stores: the directories and S3 buckets that hold backups, log archives and exports.

Each is a `raftq.copies.backup.store.Store`, and its calls block. Nodes use none.

    opening                    opens the store that a destination names
    directory_store, s3_store  the two kinds
    s3_bucket                  the requests, and their responses
    s3_errors                  classifies a failed request
    s3_http                    signs a request, and sends it
    s3_settings                where a URL leads
"""
