"""A client for Dray's API. `docs/api.md` is the guide, and `dray.v1` has the generated messages and stubs.

    cluster = dray.connect()
    cluster.apply(open("examples/busybox.yaml").read())
    cluster.wait("workload", "counter")
"""

from . import v1
from .client import Client, connect
from .errors import Error

__all__ = ["Client", "Error", "connect", "v1"]
