"""Builds the release files around LANDLINE_BINARY and installs them in a container. Run by `tests/run packaging:release`."""

import contextlib
import unittest
from pathlib import Path

from podman import DEBIAN, Container, Podman, run, unpack
from support import BINARY, ROOT, wait_until

BUILD = ROOT / "deploy/release/build"
# debootstrap's minimal variant has no service manager.
SYSTEM = f"""
FROM {DEBIAN}
RUN apt-get update && apt-get install --yes --no-install-recommends systemd dbus
"""
podman: Podman
dist: Path


def setUpModule() -> None:
    global podman, dist
    podman = Podman(unittest.enterModuleContext(contextlib.ExitStack()))
    dist = podman.directory / "dist"
    run(BUILD, f"--binary={BINARY}", f"--out={dist}", "--image=registry.example/team/landline")
    podman.derive("localhost/system", SYSTEM)


def only(pattern: str) -> Path:
    [path] = dist.glob(pattern)
    return path


class Files(unittest.TestCase):
    def test_every_file_has_its_checksum(self) -> None:
        checked = run("env", "-C", dist, "sha256sum", "--check", "SHA256SUMS").stdout.splitlines()
        patterns = ("*.tar.gz", "*.deb", "*.tgz", "*.cdx.json")
        self.assertCountEqual(checked, [f"{only(pattern).name}: OK" for pattern in patterns])

    def test_the_archive_has_the_binary_completions_and_licenses(self) -> None:
        files = unpack(only("*.tar.gz"), podman.directory)
        run(files / "landline", f"--config={files}/landline.yaml", "check-config")
        completion = run("bash", "-c", 'source "$0" && complete -p landline', files / "completions/bash/landline")
        self.assertIn("_landline", completion.stdout)
        self.assertIn("Apache License", (files / "licenses/LICENSE").read_text())
        self.assertIn("\ntokio 1.", (files / "licenses/THIRD-PARTY").read_text())

    def test_the_chart_uses_the_image_of_its_release(self) -> None:
        version = run(BINARY, "--version").stdout.split()[1]
        manifests = run("helm", "template", only("*.tgz"), "--set=settings.AUTH=off").stdout
        self.assertIn(f"image: registry.example/team/landline:{version}\n", manifests)

    def test_a_version_that_differs_is_rejected(self) -> None:
        out = podman.directory / "rejected"
        for options in (["--tag=v0.0.1", f"--binary={BINARY}"], ["--binary=/bin/true"]):
            result = run(BUILD, "archive", f"--out={out}", *options, check=False)
            self.assertNotEqual(result.returncode, 0)
            self.assertIn("but Cargo.toml has version", result.stdout)
        self.assertEqual(list(out.iterdir()), [])


class Package(unittest.TestCase):
    def setUp(self) -> None:
        # systemd needs SYS_ADMIN to create the mount namespace of the unit's sandbox. The target starts no other service.
        options = ["--systemd=always", "--cap-add=SYS_ADMIN", "--security-opt=apparmor=unconfined", f"--volume={dist}:/dist:ro"]
        self.system: Container = self.enterContext(
            podman.container(*options, "localhost/system", "systemd", "--unit=basic.target")
        )
        self.wait("systemctl is-active basic.target")

    def shell(self, script: str) -> str:
        return self.system.execute("bash", "-ec", script).stdout.strip()

    def wait(self, command: str) -> None:
        def log() -> str:
            return self.system.log() + self.system.execute("journalctl", "--lines=50", check=False).stdout

        wait_until(lambda: self.system.execute(*command.split(), check=False).returncode == 0, command, log)

    def unit(self, name: str) -> str:
        return self.shell(f"systemctl show --value --property={name} landline")

    def test_install_upgrade_and_purge(self) -> None:
        self.shell("apt-get install --yes /dist/*.deb")
        self.assertEqual(self.unit("ActiveState"), "inactive")
        self.assertEqual(self.shell("stat --format='%U:%G %a' /etc/landline"), "root:landline 750")
        self.shell("echo '# edited' >>/etc/landline/landline.yaml && systemctl enable --now landline")
        self.wait("landline healthcheck")
        podman.publish()

        pid = self.unit("MainPID")
        self.assertEqual(self.shell(f"stat --format=%U /proc/{pid}"), "landline")
        self.assertRegex(self.shell(f"cat /proc/{pid}/status"), r"(?s)CapBnd:\t0+\n.*NoNewPrivs:\t1\nSeccomp:\t2")
        mounts = self.shell(f"cat /proc/{pid}/mounts")
        self.assertRegex(mounts, r"(?m)^\S+ / \S+ ro\b")
        self.assertRegex(mounts, r"(?m)^\S+ /var/lib/landline \S+ rw\b")

        self.shell("apt-get install --yes --reinstall /dist/*.deb")
        self.assertNotIn(self.unit("MainPID"), (pid, "0"))
        self.assertIn("# edited", self.shell("cat /etc/landline/landline.yaml"))
        self.wait("landline healthcheck")

        self.shell("apt-get purge --yes landline")
        self.assertEqual(self.unit("ActiveState"), "inactive")
        self.assertEqual(self.shell("find /etc /usr -iname '*landline*'"), "")

        # The message is still there.
        self.shell("apt-get install --yes /dist/*.deb && systemctl start landline")
        self.wait("landline healthcheck")
        podman.consume()
        self.shell("systemctl stop landline")
        self.assertEqual((self.unit("Result"), self.unit("ExecMainStatus")), ("success", "0"))

    def test_the_production_guide_gives_a_secured_node_with_backups(self) -> None:
        section = (ROOT / "docs/operating/production.md").read_text(encoding="utf-8").split("\n## Installing on a host\n")[1]
        commands = section.split("```sh\n")[1].split("```")[0]
        variables = 'sudo() { "$@"; }; PACKAGE=$(echo /dist/*.deb); HOST=localhost; mkdir /root/site; cd /root/site\n'
        self.assertIn("SERVING", self.shell(variables + commands))

        create = "landline topics create shop/orders --endpoint https://localhost:8085 --ca-file /root/site/ca.crt"
        self.assertIn("UNAUTHENTICATED", self.shell(f"! {create} 2>&1"))
        self.shell(f"{create} --key-file /root/site/admin.json; systemctl start landline-backup")
        self.assertRegex(self.shell("ls /var/lib/landline-backup"), r"\.backup$")


if __name__ == "__main__":
    unittest.main()
