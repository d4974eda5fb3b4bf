"""Test processes that run at the same time never get the same port."""

import subprocess
import sys
import unittest

from support import free_port

COUNT = 500


class Ports(unittest.TestCase):
    def test_a_port_stays_reserved_while_nothing_listens_on_it(self):
        ours = [free_port() for _ in range(COUNT)]

        program = f"from support import free_port; print(*(free_port() for _ in range({COUNT})))"
        theirs = map(int, subprocess.check_output([sys.executable, "-B", "-c", program]).split())

        self.assertEqual(len({*ours, *theirs}), 2 * COUNT)
