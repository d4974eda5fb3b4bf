"""An installation from the production guide, and the controllers that run beside it."""

import subprocess
from pathlib import Path

from custom_resources import wait_for_definitions
from guide import Guide
from release import run
from support import ROOT

# The programs that ../run-with builds, and links to their sources.
BUILT = ROOT / "target/tools/operators"
PROMETHEUS_OPERATOR = BUILT / "prometheus-operator-source/example"


def define(*files: Path) -> None:
    """Creates custom resource definitions from their makers' files."""
    run("kubectl", "apply", "--server-side", "--force-conflicts", *(f"--filename={file}" for file in files))
    wait_for_definitions()


class Installation(Guide):
    @classmethod
    def setUpClass(cls) -> None:
        kinds = ("servicemonitors", "prometheusrules", "prometheuses", "podmonitors", "probes")
        define(*(PROMETHEUS_OPERATOR / f"prometheus-operator-crd/monitoring.coreos.com_{kind}.yaml" for kind in kinds))

    def start_controller(self, name: str, *arguments: str) -> None:
        """Runs a program outside the cluster, as its administrator, until the test ends."""
        log = self.enterContext((self.directory / f"{name}.log").open("w"))
        process = self.enterContext(subprocess.Popen([BUILT / name, *arguments], stdout=log, stderr=log))
        self.addCleanup(process.kill)
