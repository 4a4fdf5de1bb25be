"""`tarfile` with extraction filters, which need Python 3.11.4. That is newer than Debian 12's."""

try:
    from backports import tarfile
except ModuleNotFoundError:
    import tarfile

__all__ = ["tarfile"]
