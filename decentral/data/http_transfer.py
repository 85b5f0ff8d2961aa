"""Download one file with a progress bar, and continue after a lost connection."""

from __future__ import annotations

import re
import ssl
import time
import urllib.request
from collections.abc import Iterator
from http import HTTPStatus
from http.client import HTTPException
from pathlib import Path
from typing import NamedTuple
from urllib.error import HTTPError

from decentral.errors import DataError

_TIMEOUT_S = 30.0
"""A connection counts as lost if the server sends nothing for this time."""
_RETRY_DELAYS_S = (1, 2, 4, 8, 16)
"""The pauses between attempts. The sequence restarts when an attempt gets further than the earlier ones."""
_CHUNK_BYTES = 1 << 16
_TEMPORARY_STATUSES = (408, 429, 500, 502, 503, 504)


class TransferInterrupted(DataError):
    """The network or the server has failed, and a later attempt may succeed."""


class _Chunk(NamedTuple):
    offset: int
    content: bytes
    file_size: int | None


def download_file(url: str, path: Path) -> None:
    """Download ``url`` to ``path``, starting after the bytes that ``path`` already has.

    The caller must verify the content, because the server's file can change between two requests.

    Raises:
        TransferInterrupted: several attempts in a row have failed. ``path`` keeps the received bytes.
        DataError: the server refuses the request, or its certificate is not trusted.
        OSError: ``path`` cannot be written.
    """
    # Hosts import this module too, but only the launcher has rich.
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn

    console = Console(stderr=True, markup=False, highlight=False, soft_wrap=True)
    console.print(f"downloading {url}")
    columns = (BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn())
    delays_s = iter(_RETRY_DELAYS_S)
    path.touch()
    received = path.stat().st_size
    with path.open("r+b") as file, Progress(*columns, console=console) as progress:
        bar = progress.add_task(url, total=None, completed=received)
        while True:
            try:
                for chunk in _request_chunks(url, received):
                    file.seek(chunk.offset)
                    file.write(chunk.content)
                    progress.update(bar, completed=file.tell(), total=chunk.file_size)
                    if file.tell() > received:
                        received = file.tell()
                        delays_s = iter(_RETRY_DELAYS_S)
                return
            except TransferInterrupted as error:
                if (delay_s := next(delays_s, None)) is None:
                    raise
                console.print(f"{error}; trying again in {delay_s} s")
                time.sleep(delay_s)


def _request_chunks(url: str, start: int) -> Iterator[_Chunk]:
    """Yield the content of ``url`` from the byte ``start`` on, or all of it if the server ignores ranges."""
    request = urllib.request.Request(url, headers={"Range": f"bytes={start}-"} if start else {})
    try:
        with urllib.request.urlopen(request, timeout=_TIMEOUT_S) as response:
            sent_range = re.match(r"bytes (\d+)-\d+/(\d*)", response.headers.get("Content-Range", ""))
            offset = int(sent_range[1]) if sent_range else 0
            size_text = sent_range[2] if sent_range else response.headers.get("Content-Length", "")
            size = int(size_text) if size_text.isdecimal() else None
            while content := response.read1(_CHUNK_BYTES):
                yield _Chunk(offset, content, size)
                offset += len(content)
    except HTTPError as error:
        error.close()
        if start and error.code == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
            return  # The file is already complete.
        if error.code in _TEMPORARY_STATUSES:
            raise TransferInterrupted(str(error)) from error
        raise DataError(str(error)) from error
    except (OSError, HTTPException) as error:
        reason = getattr(error, "reason", None) or error
        if isinstance(reason, ssl.SSLCertVerificationError):
            raise DataError(str(reason)) from error
        raise TransferInterrupted(f"the connection failed ({reason})") from error
    if size is not None and offset < size:
        raise TransferInterrupted(f"the connection was lost after {offset:,} of {size:,} bytes")
