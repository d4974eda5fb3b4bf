"""`diagnose`, the metrics and `restore` name the encryption key that a node lacks."""

import base64
import subprocess

from harness import Case
from support import BINARY, Node, fetch, wait_until

KEY = "projects/shop/locations/global/keyRings/landline/cryptoKeys/orders"
OTHER_KEY = f"{KEY}-other"
MISSING = f'landline_encryption_key_missing{{key="{KEY}"}} 1'


class EncryptionKeys(Case):
    def setUp(self) -> None:
        super().setUp()
        self.file = self.directory / "keys.yaml"
        self.keys("create", KEY)
        self.keys("create", OTHER_KEY)

        password = self.directory / self.write("password", "a password for the test")
        self.node = self.start_node(
            BROKER_URL=f"embedded:{self.directory}/data", ENCRYPTION_KEYS_FILE=self.file, ADMIN_PASSWORD_FILE=password
        )
        self.create("orders", "billing", KEY)
        self.create("other", "other", OTHER_KEY)

    def keys(self, *arguments: str) -> str:
        result = self.landline("encryption-keys", *arguments, settings={"ENCRYPTION_KEYS_FILE": str(self.file)})
        self.assert_result(result, 0)
        return result.stdout

    def admin(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return self.landline(*arguments, "--admin", self.node.admin, "--password-file", "password")

    def create(self, topic: str, subscription: str, key: str) -> None:
        name = self.node.call("PUT", f"topics/{topic}", {"kmsKeyName": key})["name"]
        self.node.call("PUT", f"subscriptions/{subscription}", {"topic": name})
        self.node.call("POST", f"topics/{topic}:publish", {"messages": [{"data": base64.b64encode(b"card").decode()}]})

    def metrics(self) -> str:
        return fetch(f"{self.node.admin}/metrics").decode()

    def first_version(self) -> str:
        """As the commands describe it."""
        return f"version 1 of {KEY}, with the ID {self.keys('list').splitlines()[1].split()[2]}"

    def test_a_missing_key_is_named_until_the_file_is_back(self) -> None:
        version, complete = self.first_version(), self.file.read_text(encoding="utf-8")
        self.assertNotIn("landline_encryption_key_missing{", self.metrics())

        self.node.stop()
        self.file.write_text("{keys: {}, format: 1}", encoding="utf-8")
        self.node.start()

        self.assertIn(MISSING, self.metrics())
        self.assert_result(self.admin("diagnose", "shop/billing"), 2, "ERROR encryption_key_missing", version)
        self.assert_result(self.admin("diagnose", "projects/shop/topics/orders"), 2, "rejects publishes", KEY)
        self.assert_result(self.admin("diagnose"), 2, "ERROR encryption_key_missing", KEY)

        self.file.write_text(complete, encoding="utf-8")
        wait_until(lambda: MISSING not in self.metrics(), "the reload")
        self.assertNotIn("encryption_key_missing", self.admin("diagnose").stdout)

    def test_another_key_of_the_same_name_does_not_hide_a_missing_version(self) -> None:
        version = self.first_version()
        self.node.stop()
        self.file.unlink()
        self.keys("create", KEY)
        self.node.start()

        self.assertFalse(self.node.call("POST", "subscriptions/billing:pull", {"maxMessages": 1, "returnImmediately": True}))
        wait_until(lambda: MISSING in self.metrics(), "the metric")
        self.assert_result(self.admin("diagnose", "shop/billing"), 2, version)
        self.assert_result(self.admin("diagnose"), 2, f"projects/shop/subscriptions/billing needs version 1 of {KEY}")

    def test_a_key_name_from_an_earlier_release_is_a_finding_until_its_key_exists(self) -> None:
        unused, topic = f"{KEY}-unused", "projects/shop/topics/earlier"
        self.node.stop()
        # The emulator stores the name as those releases did.
        emulator = (BINARY, "emulator", "--data-dir", self.directory / "data")
        with Node({}, self.directory / "emulator.log", emulator) as earlier:
            earlier.call("PUT", "topics/earlier", {"kmsKeyName": unused})
            earlier.stop()
        self.node.start()

        self.node.call("POST", "topics/earlier:publish", {"messages": [{"attributes": {"a": "b"}}]})
        for arguments in [(topic,), ()]:
            self.assert_result(self.admin("diagnose", *arguments), 2, "WARNING topic_key_unused", unused)

        self.keys("create", unused)
        wait_until(lambda: self.admin("diagnose", topic).returncode == 0, "the reload")

    def test_a_restore_lists_its_keys_before_it_writes(self) -> None:
        version, for_publishes = self.first_version(), f"{KEY}, for publishes"
        self.assert_result(self.admin("backup", "--out", "shop.backup"), 0)
        self.assert_result(self.landline("restore", "--dry-run", "shop.backup"), 0, version, for_publishes, OTHER_KEY)

        self.node.call("DELETE", "subscriptions/billing")
        self.node.call("DELETE", "topics/orders")
        part = self.admin("restore", "shop.backup", "--only", "shop/billing", "--dry-run")
        self.assert_result(part, 0, version, for_publishes)
        self.assertNotIn(OTHER_KEY, part.stderr)

        # This broker has data, so the restore ends before its first write.
        self.node.stop()
        occupied = f"--set=BROKER_URL=embedded:{self.directory}/data"
        self.assert_result(self.landline("restore", "shop.backup", occupied), 1, version)

        archive = (self.directory / "shop.backup").read_bytes()
        for broker, code, expected in [(occupied, 1, for_publishes), (f"{occupied}-new", 0, version)]:
            piped = subprocess.run([BINARY, "restore", "-", broker], input=archive, capture_output=True, check=False)
            self.assertEqual(piped.returncode, code, piped.stderr)
            self.assertIn(expected, piped.stderr.decode())
