"""Stores: the directories and S3 buckets that hold backups, log archives and exports.

Each is a `raftq.copies.backup.store.Store`, and its calls block. Nodes use none.

    opening                    opens the store that a destination names
    directory_store, s3_store  the two kinds
    s3_bucket                  the requests; s3_replies and s3_errors read their responses
    s3_http, s3_pools          signs a request, and sends it
    s3_settings                where a URL leads, with s3_profiles and s3_endpoints
    s3_roles                   the credentials
"""
