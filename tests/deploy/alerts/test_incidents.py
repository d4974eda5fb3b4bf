"""Every shipped alert has an incident and a diagnosis. CI runs this test, but not the incidents."""

import re
import unittest

from fire import RULES
from incidents import DIAGNOSES, INCIDENTS, UNKNOWN_TO_A_NODE

# Their series do not come from a node. tests/deploy/test_monitoring.py covers them.
WITHOUT_A_NODE = {"BackupJobFailed", "BackupTooOld"}


class Incidents(unittest.TestCase):
    def test_every_alert_has_an_incident(self):
        shipped = set(re.findall(r"- alert: Landline(\w+)", RULES.read_text(encoding="utf-8")))
        tested = WITHOUT_A_NODE.union(*(alerts for incidents in INCIDENTS.values() for alerts in incidents.values()))

        self.assertEqual(shipped, tested)
        self.assertEqual(shipped, WITHOUT_A_NODE.union(DIAGNOSES, UNKNOWN_TO_A_NODE))
