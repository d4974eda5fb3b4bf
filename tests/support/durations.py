"""Prints the summed durations of the slowest modules in a JUnit report of nextest."""

import sys
from collections import defaultdict
from xml.etree import ElementTree

ROWS = 15


def main(report: str) -> None:
    modules: dict[str, list[float]] = defaultdict(list)
    for test in ElementTree.parse(report).iter("testcase"):
        modules["::".join(test.attrib["name"].split("::")[:2])].append(float(test.attrib["time"]))
    total = sum(map(sum, modules.values()))

    print(f"\n{'tests':>6} {'seconds':>8} {'share':>6}  module")
    for module, times in sorted(modules.items(), key=lambda item: -sum(item[1]))[:ROWS]:
        print(f"{len(times):6} {sum(times):8.0f} {sum(times) / total:6.0%}  {module}")
    print(f"{sum(map(len, modules.values())):6} {total:8.0f} {1:6.0%}  all, from {report}")


if __name__ == "__main__":
    main(sys.argv[1])
