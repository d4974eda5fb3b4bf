"""`landline verify` exits with 2 for each of its findings, and with 1 if it cannot check."""

import re

from harness import Case, redis_url
from support import Node, RedisProcess

PRELOAD = "shop,orders:billing"


def publish_and_stop(node: Node) -> None:
    node.call("POST", "topics/orders:publish", {"messages": [{"data": "aGVsbG8="}]})
    node.stop()


def keys(server: RedisProcess, pattern: str) -> list[str]:
    found = re.findall(r"gcp\.\S+", server.ask("KEYS", pattern))
    assert found, f"no key matches {pattern}"
    return found


class Verify(Case):
    def test_a_data_directory(self) -> None:
        data = self.directory / "data"
        publish_and_stop(self.start_node(BROKER_URL=f"embedded:{data}", PRELOAD=PRELOAD))
        (segment,) = data.glob("*.log")
        self.assert_result(self.landline("verify", "data"), 0, "Messages checked: 1")

        for path, cause in [(data / "checkpoint.copy", "invalid copy of the checkpoint"), (segment, "invalid segment header")]:
            with self.subTest(cause):
                with path.open("r+b") as file:
                    file.write(b"garbage")
                self.assert_result(self.landline("verify", "data"), 2, path.name, cause)

        segment.unlink()
        self.assert_result(self.landline("verify", "data"), 2, "lost", "no log segments")

    def test_redis(self) -> None:
        server = self.start_redis()
        settings = {"BROKER_URL": redis_url(server)}

        for finding, command, pattern, arguments in [
            ("lost", "DEL", "gcp.*:p[s:]*", []),
            ("corrupt", "SET", "gcp.sub.*:cx", ["junk"]),
            ("corrupt", "DEL", "gcp.sub.*:cx", []),
            ("unlisted", "DEL", "gcp.catalog.*", []),
        ]:
            with self.subTest(f"{command} {pattern}"):
                server.ask("FLUSHALL")
                publish_and_stop(self.start_node(PRELOAD=PRELOAD, **settings))
                self.assert_result(self.landline("verify", settings=settings), 0, "Messages checked: 1")

                for key in keys(server, pattern):
                    server.ask(command, key, *arguments)
                self.assert_result(self.landline("verify", settings=settings), 2, finding)

        server.ask("HSET", "gcp.catalog.{landline}", "v", "99")
        self.assert_result(self.landline("verify", settings=settings), 1, "format 99")

        server.kill()
        self.assert_result(self.landline("verify", settings=settings), 1, "Connection refused")
