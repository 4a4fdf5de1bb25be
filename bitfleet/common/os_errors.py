"""Turn operating system errors into messages that name the file and suggest a fix."""

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_RIGHTS: Final = "check its owner and permissions, or use another path"
REMEDIES: Final[dict[int | None, str]] = {
    errno.ENOSPC: "the disk is full, free up space and try again",
    errno.EDQUOT: "free up space and try again",
    errno.EROFS: "mount it for writing, or use another path",
    errno.EACCES: _RIGHTS,
    errno.EPERM: _RIGHTS,
}


def describe(error: OSError) -> str:
    where = "" if error.filename is None else f"{error.filename}: "
    remedy = f"; {REMEDIES[error.errno]}" if error.errno in REMEDIES else ""
    return f"{where}{error.strerror or error}{remedy}"


@contextmanager
def naming(path: object) -> Iterator[None]:
    """Set `path` as the file name of any OSError in the block. Failed writes report no file, or a temporary one."""
    try:
        yield
    except OSError as error:
        if error.errno is not None:
            error.filename = str(path)
        raise


def without_locks(folder: object, error: OSError) -> str:
    """Explain that a state folder could not be locked, as on some NFS mounts."""
    return f"state folder {folder} has no file locks ({error.strerror}): choose a folder on a local disk with --state"
