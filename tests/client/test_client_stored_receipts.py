"""The receipts that earlier releases pickled still load."""

import pickle

import pytest

from raftq import Receipt, Receipts

# Each release's own pickle of the receipts of a batch of two messages, and of the second of them.
PICKLES = {
    "0.2.0": (
        b"\x80\x04\x95\xbb\x00\x00\x00\x00\x00\x00\x00\x8c\x15raftq.client.receipts\x94\x8c\x08Receipts\x93)\x81N"
        b"}(\x8c\x08_batches]\x8c\x13raftq.wire.requests\x8c\tPublished\x93(K\x01K\x02K(K\x02K\x02\x89K\x03K\tC"
        b"\x05chain\x94)t\x81a\x8c\x05_ends]K\x02a\x8c\x07_placesN\x8c\n_positionsNu\x86bh\x00\x8c\x07Receipt\x93"
        b"(K\x02K)K\x03K\th\x01\x8c\x06quorum\x89K\x01t\x81\x86."
    ),
    "0.5.0": (
        b"\x80\x04\x95\xc5\x00\x00\x00\x00\x00\x00\x00\x8c\x1fraftq.client.producing.receipts\x94\x8c\x08Receipts"
        b"\x93)\x81N}(\x8c\x08_batches]\x8c\x13raftq.wire.requests\x8c\tPublished\x93(K\x01K\x02K(K\x02K\x02\x89K"
        b"\x03K\tC\x05chain\x94)t\x81a\x8c\x05_ends]K\x02a\x8c\x07_placesN\x8c\n_positionsNu\x86bh\x00\x8c\x07Rec"
        b"eipt\x93(K\x02K)K\x03K\th\x01\x8c\x06quorum\x89K\x01t\x81\x86."
    ),
    "0.8.0": (
        b"\x80\x04\x95\xf2\x00\x00\x00\x00\x00\x00\x00\x8c\x1fraftq.client.producing.receipts\x94\x8c\x08Receipts"
        b"\x93)\x81N}(\x8c\x08_batches]\x8c\x13raftq.wire.requests\x8c\tPublished\x93(K\x01K\x02K(K\x02K\x02\x89K"
        b"\x03K\tC\x05chain\x94)t\x81a\x8c\x05_ends]K\x02a\x8c\x07_placesN\x8c\n_positionsN\x8c\t_versionsN\x8c"
        b"\x0csent_batches]Nau\x86bh\x00\x8c\x07Receipt\x93(K\x02K)K\x03K\th\x01\x8c\x06quorum\x89K\x01t\x81}\x8c"
        b"\nsent_batchNsb\x86."
    ),
}


@pytest.mark.parametrize("release", PICKLES)
def test_the_receipts_of_an_earlier_release_load(release):
    receipts, second = pickle.loads(PICKLES[release])
    assert (type(receipts), type(second)) == (Receipts, Receipt)
    assert [each.offset for each in receipts] == [40, 41]
    for receipt in (receipts[1], second):
        assert receipt == (2, 41, 3, 9, b"chain", "quorum", False, 1)
        assert (receipt.version, receipt.queue_id) == (None, None)
