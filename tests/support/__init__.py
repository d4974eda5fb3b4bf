"""Code that the Python suites and benchmarks share. It uses only the standard library.

tools.sh puts this package on PYTHONPATH. A script that is also run directly adds tests/ to sys.path itself.
"""

from .loopback import accepts, fetch, free_port, http_status
from .node import BINARY, ROOT, Node
from .postgres_server import Postgres
from .redis_server import RedisProcess
from .waiting import wait_until

__all__ = ["BINARY", "ROOT", "Node", "Postgres", "RedisProcess", "accepts", "fetch", "free_port", "http_status", "wait_until"]
