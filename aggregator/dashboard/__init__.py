"""The web page. It shows the API's data with NiceGUI, and the API's change feed keeps it up to date.

Each page has a `View`, which loads data with the API's queries, and a `show` function, which draws it.
NiceGUI allows one application per process, so tests run the page in a child process.
"""

from bitfleet.aggregator.dashboard.install import install

__all__ = ["install"]
