"""Builds both targets of the Dockerfile around LANDLINE_BINARY and runs them. Run by `tests/run packaging:image`."""

import contextlib
import json
import shlex
import unittest
from pathlib import Path

from podman import DEBIAN, Container, Podman, run, unpack
from support import BINARY, ROOT, wait_until

MEMORY_BYTES = 512 * 2**20
RESTRICTED = ["--read-only", "--read-only-tmpfs=false", "--cap-drop=ALL", "--security-opt=no-new-privileges"]
RESTRICTED += [f"--memory={MEMORY_BYTES}"]
AUTH_OFF = "--env=CONNECTORS_GCP_AUTH=off"
# Stands in for the distroless image: the C libraries and CA certificates, without any program.
DISTROLESS = f"""
FROM {DEBIAN} AS debian
RUN mkdir /out && cp --parents --dereference --target-directory=/out /etc/ssl/certs/ca-certificates.crt /lib*/ld-linux* \\
    /lib/*/libc.so.6 /lib/*/libm.so.6 /lib/*/libgcc_s.so.1
FROM scratch
COPY --from=debian /out /
"""
podman: Podman


def setUpModule() -> None:
    global podman
    podman = Podman(unittest.enterModuleContext(contextlib.ExitStack()))
    podman.derive("localhost/distroless", DISTROLESS)
    run(ROOT / "deploy/release/build", "archive", f"--binary={BINARY}", f"--out={podman.directory}")
    [archive] = podman.directory.glob("*.tar.gz")
    options = [f"--file={ROOT}/deploy/Dockerfile", f"--ignorefile={ROOT}/deploy/Dockerfile.dockerignore"]
    options += [f"--build-context=build={unpack(archive, podman.directory)}", "--build-arg=BASE_IMAGE=localhost/distroless"]
    options += [f"--build-arg={name}={DEBIAN}" for name in ("BUILD_IMAGE", "EMULATOR_BASE_IMAGE")]
    podman.build("localhost/landline", *options, ROOT)
    podman.build("localhost/landline-emulator", "--target=emulator", *options, ROOT)


class Images(unittest.TestCase):
    def assert_not_root(self, container: Container) -> None:
        pid = podman("inspect", "--format={{.State.Pid}}", container.name)
        self.assertRegex(Path(f"/proc/{pid}/status").read_text(), r"Uid:(\t65532){4}\nGid:(\t65532){4}")

    def test_a_message_survives_the_replacement_of_its_container(self) -> None:
        arguments = [*RESTRICTED, AUTH_OFF, "--volume=data:/data", "localhost/landline"]
        with podman.container(*arguments) as node:
            wait_until(node.healthy, "a healthy node", node.log)
            self.assert_not_root(node)
            podman.publish()
            self.assertEqual(node.terminate(), 0, node.log())
            self.assertRegex(node.log(), r"(?s)draining.*SIGTERM.*stopped")
        with podman.container(*arguments) as node:
            wait_until(node.healthy, "a healthy node", node.log)
            podman.consume()

    def test_the_health_check_fails_while_the_node_drains(self) -> None:
        with podman.container(
            *RESTRICTED, AUTH_OFF, "--env=CONNECTORS_GCP_DRAIN_DELAY_SECONDS=600", "localhost/landline"
        ) as node:
            wait_until(node.healthy, "a healthy node", node.log)
            podman("kill", "--signal=TERM", node.name)
            wait_until(lambda: not node.healthy(), "an unhealthy node", node.log)
            self.assertEqual(podman.api("GET", "topics", {}), {})

    def test_the_pools_follow_the_memory_limit(self) -> None:
        def pools(*options: str) -> list[str]:
            with podman.container(*options, AUTH_OFF, "localhost/landline") as node:
                wait_until(node.healthy, "a healthy node", node.log)
                metrics = podman.curl("http://127.0.0.1:9090/metrics").stdout
            return [line for line in metrics.splitlines() if line.startswith("landline_memory_capacity_bytes")]

        limited = pools(*RESTRICTED)
        self.assertEqual(limited, pools(f"--env=CONNECTORS_GCP_MEMORY_LIMIT_BYTES={MEMORY_BYTES}"))
        self.assertNotEqual(limited, pools("--memory=2g"))

    def test_a_node_does_not_start_without_a_choice_of_authentication(self) -> None:
        with podman.container(*RESTRICTED, "localhost/landline") as node:
            self.assertNotEqual(podman("wait", node.name), "0")
            self.assertIn("AUTH", node.log())

    def test_the_emulator_runs_the_command_lines_of_testcontainers(self) -> None:
        start = "gcloud beta emulators pubsub start"
        for user, line in {
            "Java": f"/bin/sh -c '{start} --host-port 0.0.0.0:8085'",
            "Node.js and Go": f"/bin/sh -c '{start} --host-port 0.0.0.0:8085 --project=test-project'",
            "Python": f"{start} --project=test-project --host-port=0.0.0.0:8085",
            "Compose, with Debian's path": f"/usr/bin/{start} --host-port=0.0.0.0:8085",
            "Compose, with the package's path": f"/usr/lib/google-cloud-sdk/bin/{start} --host-port=0.0.0.0:8085",
            "Compose, with the archive's path": f"/google-cloud-sdk/bin/{start} --host-port=0.0.0.0:8085",
            "docker run": "",
        }.items():
            with self.subTest(user), podman.container(*RESTRICTED, "localhost/landline-emulator", *shlex.split(line)) as emulator:
                wait_until(lambda: "Server started, listening on 8085" in emulator.log(), "the emulator", emulator.log)
                self.assert_not_root(emulator)
                podman.publish()
                podman.consume()
                # Compose health checks use the image's curl.
                topics = emulator.execute("curl", "-fsS", "http://localhost:8085/v1/projects/shop/topics").stdout
                self.assertEqual(len(json.loads(topics)["topics"]), 1)
                # A shell as process 1 does not forward signals, in Google's image either.
                if not line.startswith("/bin/sh"):
                    self.assertEqual(emulator.terminate(), 0, emulator.log())

    def test_the_emulator_keeps_data_on_a_volume(self) -> None:
        for action in (podman.publish, podman.consume):
            with podman.container(
                *RESTRICTED, "--volume=kept:/data", "localhost/landline-emulator", "--data-dir=/data"
            ) as emulator:
                wait_until(lambda: "Server started" in emulator.log(), "the emulator", emulator.log)
                action()


if __name__ == "__main__":
    unittest.main()
