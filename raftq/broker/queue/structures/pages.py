"""A FIFO of fixed-size records in pages, so that neither growing nor shrinking moves them.

The index of dedup ids (`state.dedup`) keeps its ids, offsets and times in these.
"""

from collections.abc import Iterator

from raftq.broker.queue.structures import chunks
from raftq.broker.queue.structures.deferred import LazyChunks


class RecordPages:
    """Records numbered from 0. They never change, so a snapshot can share the pages."""

    __slots__ = ("_first_page", "_pages", "_per_page", "_width", "end")

    def __init__(self, width: int) -> None:
        self._width = width
        self._per_page = chunks.CHUNK_BYTES // width
        self._pages = [bytearray()]
        self._first_page = 0
        """The number of pages that `forget_below` has freed."""
        self.end = 0
        """The number of the next record."""

    def extend(self, records: bytes | bytearray) -> None:
        page_bytes = self._per_page * self._width
        last_page = self._pages[-1]
        free_bytes = page_bytes - len(last_page)
        last_page += records[:free_bytes]
        for at in range(free_bytes, len(records) + 1, page_bytes):
            self._pages.append(bytearray(records[at : at + page_bytes]))
        self.end += len(records) // self._width

    def __getitem__(self, number: int) -> bytearray:
        page, at = divmod(number, self._per_page)
        return self._pages[page - self._first_page][at * self._width : (at + 1) * self._width]

    def forget_below(self, number: int) -> None:
        """Free the pages before the one of this record."""
        page = number // self._per_page
        del self._pages[: page - self._first_page]
        self._first_page = page

    def between(self, start: int, stop: int) -> LazyChunks:
        """The records [start, stop), a page at a time. They stay readable after `forget_below`."""
        per_page = self._per_page
        width = self._width
        first = start // per_page
        pages = self._pages[first - self._first_page : -(-stop // per_page) - self._first_page]

        def produce() -> Iterator[bytes]:
            for number, page in enumerate(pages, first):
                base = number * per_page
                yield bytes(page[max(start - base, 0) * width : (stop - base) * width])

        return LazyChunks(len(pages), produce)
