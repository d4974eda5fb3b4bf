"""Checks that each shipped alert fires on each broker that it applies to, and that `landline diagnose` names its cause.

Neither may report a problem of a healthy node.

    tests/run alerts [-- BROKER...]

The rules are not changed, so the run takes as long as the slowest alert. All incidents happen at the same time.
"""

import contextlib
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from incidents import DIAGNOSES, INCIDENTS, UNKNOWN_TO_A_NODE
from installation import Installation
from support import ROOT, fetch, free_port, wait_until

RULES = ROOT / "deploy/helm/files/rules.yaml"
INTERVAL_SECONDS = 10
TIMEOUT_SECONDS = 40 * 60


class Prometheus:
    def __init__(self, sites: list[Installation], directory: Path, cleanup: contextlib.ExitStack) -> None:
        jobs = [
            {"job_name": site.name, "static_configs": [{"targets": [site.admin], "labels": {"instance": site.name}}]}
            for site in sites
        ]
        intervals = {"scrape_interval": f"{INTERVAL_SECONDS}s", "evaluation_interval": f"{INTERVAL_SECONDS}s"}
        config = directory / "prometheus.yaml"
        config.write_text(json.dumps({"global": intervals, "rule_files": [str(RULES)], "scrape_configs": jobs}), encoding="utf-8")

        self.address = f"127.0.0.1:{free_port()}"
        options = [f"--config.file={config}", f"--storage.tsdb.path={directory}/tsdb", f"--web.listen-address={self.address}"]
        process = cleanup.enter_context(subprocess.Popen(["prometheus", "--log.level=warn", *options]))
        cleanup.callback(process.kill)
        wait_until(lambda: len(self.series("landline_build_info")) == len(sites), "the first scrape")

    def series(self, name: str) -> list[dict[str, str]]:
        """The labels of each series, or nothing while Prometheus starts."""
        with contextlib.suppress(OSError):
            response = json.loads(fetch(f"http://{self.address}/api/v1/query?query={name}"))
            return [sample["metric"] for sample in response["data"]["result"]]
        return []

    def firing(self) -> Iterator[tuple[str, str]]:
        """The installation and the name of each alert."""
        for labels in self.series("ALERTS"):
            if labels["alertstate"] == "firing":
                yield labels["job"], labels["alertname"].removeprefix("Landline")


def check_diagnosis(site: Installation, alert: str) -> str:
    """Returns the table's cell for the diagnosis."""
    if alert in UNKNOWN_TO_A_NODE:
        return "unknown to a node"

    words, expected_code = DIAGNOSES[alert]
    code, output = site.diagnose()
    assert words in output and expected_code in (code, None), f"{site.name}, Landline{alert}: exit code {code}:\n{output}"
    return f"{words} (exit code {code})"


def run(brokers: list[str], cleanup: contextlib.ExitStack) -> None:
    directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="landline-alerts-")))
    incidents = {}
    missing = set()
    for broker in brokers:
        for incident, alerts in INCIDENTS[broker].items():
            site = Installation(f"{broker}-{incident.__name__}".replace("_", "-"), broker, directory, cleanup)
            incidents[site] = incident(site)
            next(incidents[site])
            missing |= {(site.name, alert) for alert in alerts}

    prometheus = Prometheus(list(incidents), directory, cleanup)
    print(f"waiting for {len(missing)} alerts at http://{prometheus.address}", flush=True)

    sites = {site.name: site for site in incidents}
    started = time.monotonic()
    while missing:
        elapsed = time.monotonic() - started
        assert elapsed < TIMEOUT_SECONDS, f"these alerts did not fire: {sorted(missing)}"

        for steps in incidents.values():
            next(steps, None)
        time.sleep(INTERVAL_SECONDS)

        for broker in brokers:
            code, output = sites[f"{broker}-healthy"].diagnose()
            assert code == 0 and "No problems found." in output, f"{broker}-healthy: exit code {code}:\n{output}"

        for name, alert in prometheus.firing():
            assert not name.endswith("-healthy"), f"Landline{alert} fired for {name}"
            if (name, alert) in missing:
                missing.remove((name, alert))
                diagnosis = check_diagnosis(sites[name], alert)
                print(f"{elapsed:4.0f} s  {name:<24} Landline{alert:<24} {diagnosis}", flush=True)


def main() -> None:
    with contextlib.ExitStack() as cleanup:
        run(sys.argv[1:] or list(INCIDENTS), cleanup)


if __name__ == "__main__":
    main()
