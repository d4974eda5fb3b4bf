"""One installation follows the production guide and the manual's next steps, from their text."""

import base64
import os
import re
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import requests
from custom_resources import define_custom_resources
from external_brokers import own_address
from guide import CONNECT, GIT, GUIDE, OPERATIONS, Guide, inline, kubernetes_steps, report
from orders import Orders
from release import LAST_RELEASE, RELEASES, manual, run, wait_for
from support import BINARY, ROOT, Node
from traffic import Clients, Traffic, connect

MIGRATION = "using/migration.md"
RECIPES = "using/recipes.md"
RECOVERY = "operating/recovery.md"
TLS = "operating/tls.md"


class RejectingProxy(BaseHTTPRequestHandler):
    """Returns 501 for Terraform's requests to Google's userinfo endpoint and metadata server."""

    def log_message(self, *_: object) -> None:
        pass


class Production(Guide):
    def test_one_installation_follows_the_manual(self) -> None:
        self.install()
        self.check_access()
        self.check_scrape_target()
        containers = self.containers()
        self.onboard_team()

        with self.port_forward():
            with self.traffic():
                self.apply_terraform()
                self.migrate()
                self.add_scheduler_job()
                self.renew_certificate()
                self.create_ca()

            # This client has been restarted with both CAs.
            with self.traffic():
                self.change_ca()
                self.send_backups_to_s3()
                self.recover_subscription()

        self.assertEqual(self.containers(), containers)
        self.recover_site()
        self.check_replication_is_required()

    def traffic(self) -> Traffic:
        return Traffic(f"{self.service_ip}:443", self.directory / "admin.json")

    def application(self) -> Clients:
        publisher, subscriber = connect(f"{self.service_ip}:443", self.directory / "shop-app.json")
        return self.enterContext(publisher), self.enterContext(subscriber)

    def install(self) -> None:
        define_custom_resources()
        text = kubernetes_steps((ROOT / "docs" / GUIDE).read_text(encoding="utf-8"))
        for name, content in re.findall(r"Save this as `(.+?)`.*?```\w+\n(.*?)```", text, re.DOTALL):
            (self.directory / name).write_text(content)

        output = self.follow(*re.findall(r"```sh\n(.*?)```", text, re.DOTALL))
        self.assertNotIn("WARNING", output)
        self.assertIn("received order 1\n", output)
        self.assertRegex(output, r"Saved .*/backups/")
        self.assertIn("prometheusrule.monitoring.coreos.com/landline", output)
        self.assertEqual(len(self.pods()), 2)
        report("guide: installed")

    def create_topic(self, *flags: str, succeeds: bool = True) -> str:
        connection = [f"--endpoint=https://{self.forward(8085)}", "--ca-file=ca.crt"]
        return run(BINARY, "topics", "create", "shop/more", *connection, *flags, cwd=self.directory, succeeds=succeeds)

    def check_access(self) -> None:
        self.assertIn("UNAUTHENTICATED", self.create_topic(succeeds=False))
        self.assertIn("PERMISSION_DENIED", self.create_topic("--key-file=shop-app.json", succeeds=False))
        self.create_topic("--key-file=admin.json")

    def check_scrape_target(self) -> None:
        monitor = self.get("servicemonitor/landline")["spec"]
        selector = ",".join(f"{name}={value}" for name, value in monitor["selector"]["matchLabels"].items())
        [service] = self.get("services", f"--selector={selector}")["items"]
        [endpoint] = monitor["endpoints"]
        [port] = [port["port"] for port in service["spec"]["ports"] if port["name"] == endpoint["port"]]

        tls = endpoint["tlsConfig"]
        ca = self.get(f"secret/{tls['ca']['secret']['name']}")["data"][tls["ca"]["secret"]["key"]]
        (self.directory / "scrape-ca.crt").write_bytes(base64.b64decode(ca))
        url = f"{endpoint['scheme']}://{tls['serverName']}{endpoint['path']}"
        scrape = f"curl --fail --cacert scrape-ca.crt --connect-to ::{self.forward(port)} {url}"
        self.assertIn("landline_build_info", self.shell(scrape))

    def onboard_team(self) -> None:
        self.follow(manual(GIT, "Create the repository")[0])
        _add_on_a_host, add, commit = manual(GIT, "1. Add the team")[:3]
        apply, use = manual(GIT, "Make a change")[1], manual(GIT, "3. Connect")[:5]
        with self.port_forward(GIT):
            self.assertRegex(self.follow(add, commit, apply, *use), r"(?s)invoice 1042.*roles/pubsub.editor")
        report("team: added")

    def apply_terraform(self) -> None:
        example = manual("using/clients.md", "Terraform", "hcl")[0].replace("http://", "https://")
        (self.directory / "main.tf").write_text(re.sub("access_token.*", 'credentials = file("admin.json")', example))

        proxy = self.enterContext(HTTPServer(("127.0.0.1", 0), RejectingProxy))
        threading.Thread(target=proxy.serve_forever).start()
        self.addCleanup(proxy.shutdown)

        prefix = os.environ["TERRAFORM_PREFIX"]
        environment = [f"{name}=127.0.0.1:{proxy.server_port}" for name in ("HTTP_PROXY", "HTTPS_PROXY", "GCE_METADATA_HOST")]
        environment += [f"HOME={self.directory}", "CHECKPOINT_DISABLE=1", "SSL_CERT_FILE=ca.crt"]
        terraform = ["env", "-i", *environment, f"{prefix}/bin/terraform"]
        run(*terraform, "init", f"-plugin-dir={prefix}/plugins", cwd=self.directory)
        run(*terraform, "apply", "-auto-approve", cwd=self.directory)

        self.assertIn("projects/demo/topics/orders", self.administer("subscriptions describe demo/billing"))
        report("Terraform: applied")

    def start_pod(self, name: str, options: str, command: str) -> None:
        """Runs a migration command in a pod, which connects to the Service by its name."""
        service = inline(MIGRATION, "--to https://landline").replace("NAMESPACE", self.namespace)
        options = options.replace("--to https://localhost:8085", service)
        arguments = self.follow(options, command.replace("landline", "echo")).split()
        self.follow(f"kubectl create secret generic {name} --from-file ca.crt --from-file admin.json")

        node = self.pods()[0]["spec"]
        container = {key: node["containers"][0][key] for key in ("name", "image", "securityContext")}
        container |= {"args": arguments, "workingDir": "/keys", "volumeMounts": [{"name": "keys", "mountPath": "/keys"}]}
        spec = {
            "containers": [container],
            "restartPolicy": "Never",
            "securityContext": node["securityContext"],
            "volumes": [{"name": "keys", "secret": {"secretName": name}}],
        }
        self.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})

    def mirror_subscriptions(self) -> int:
        return self.administer("subscriptions list --project shop").count("/landline-mirror-")

    def migrate(self) -> None:
        """Another Landline node stands in for Google."""
        settings = {"BIND": own_address(), "AUTH": "off", "BROKER_URL": f"embedded:{self.directory}/source"}
        settings["PRELOAD"] = "shop,orders:billing,dead-letters:dead-letters,reports"
        source = self.enterContext(Node(settings, self.directory / "source.log"))
        old_publisher, old_subscriber = connect(source.address)
        publisher, subscriber = self.application()
        options = manual(MIGRATION, "Credentials")[1] + f"FROM=(--from {source.address})"
        catch_up, finish = manual(MIGRATION, "Finishing")[:2]

        parked = [b"parked %d" % number for number in range(20)]
        for data in parked:
            old_publisher.publish("projects/shop/topics/dead-letters", data).result()

        orders = Orders()
        with orders.publishing(old_publisher):
            with orders.consuming(old_subscriber):
                self.follow(options, manual(MIGRATION, "1. Import the resources")[0])
                self.start_pod("mirror", options, manual(MIGRATION, "2. Mirror the messages")[0])
                wait_for("a route for each topic", lambda: self.mirror_subscriptions() == 3)
                orders.wait_for(orders.publish(publisher, 20))
                self.follow(options, manual(MIGRATION, "3. Cut each subscription over")[0])

            orders.publish(old_publisher, 20)
            self.follow(options, manual(MIGRATION, "Moving a backlog")[0])

        with orders.consuming(subscriber):
            with orders.publishing(publisher):
                self.follow(options, catch_up)
                self.kubectl("delete", "pod/mirror")
                self.start_pod("finish", options, finish)
                self.follow("kubectl wait pod/finish --for jsonpath={.status.phase}=Succeeded --timeout 5m")
            orders.wait_for(orders.published)
            self.administer("wait shop/billing")

        self.assertEqual(set(orders.received), set(orders.published))
        self.assertCountEqual([data for data, _ in self.drain("shop/dead-letters")], parked)
        self.assertEqual(self.mirror_subscriptions(), 0)
        counts = f"{len(orders.published)} published, all received in {len(orders.received)} deliveries"
        report(f"migration: {counts}; {len(parked)} dead letters moved")

    def add_scheduler_job(self) -> None:
        self.administer("subscriptions create shop/mailer --topic reports")
        self.add_values(manual(RECIPES, "Cloud Scheduler", "yaml")[0])
        self.add_values("scheduler: {keySecret: landline-scheduler}")
        self.follow(manual(RECIPES, "Cloud Scheduler")[1], 'helm upgrade landline "$CHART" -f values.yaml')
        self.run_scheduler_job()
        report("scheduler job: received")

    def run_scheduler_job(self) -> None:
        self.follow(inline(RECIPES, "kubectl create job"), "kubectl wait job/now --for condition=Complete --timeout 5m")
        self.kubectl("delete", "job/now")
        # The schedule can also become due during the test.
        self.assertEqual({data for data, _ in self.drain("shop/mailer")}, {b'{"period": "day"}'})

    def renew_certificate(self) -> None:
        self.replace_certificate(manual(TLS, "Renewing the certificate")[0])
        self.run_scheduler_job()
        report("certificate: renewed")

    def create_ca(self) -> None:
        self.follow(*manual(TLS, "Changing the CA")[:2])

    def change_ca(self) -> None:
        switch, remove_old = manual(TLS, "Changing the CA")[2:4]
        self.replace_certificate(switch)
        self.follow(remove_old)
        self.run_scheduler_job()
        report("CA: changed")

    def back_up(self, orders: Orders) -> tuple[str, list[bytes], list[bytes]]:
        """Publishes throughout a backup. Returns the archive, and the messages from before and after the backup."""
        publisher, _ = self.application()
        before = orders.publish(publisher, 200)
        with orders.publishing(publisher):
            [name] = re.findall(r"s3://lake/(\S+\.age)", self.follow(manual(OPERATIONS, "Backups in S3")[1]))

        self.assertTrue(self.store.files(name)[0].startswith(b"age-encryption.org/v1\n"))
        return f"s3://lake/{name}", before, orders.publish(publisher, 20)

    def audit_restore(self, orders: Orders, before: list[bytes], after: list[bytes], restored: list[tuple[bytes, str]]) -> str:
        """A message that was published during the backup may be missing. Returns the counts."""
        found = dict(restored).keys()
        during = orders.published.keys() - {*before, *after}
        self.assertEqual(len(found), len(restored))
        self.assertEqual(found - during, set(before))

        periods = {"before": set(before), "during": during, "after": set(after)}
        return ", ".join(f"{len(found & sent)} of {len(sent)} from {name}" for name, sent in periods.items()) + " the backup"

    def recover_subscription(self) -> None:
        self.administer("subscriptions create shop/shipping --topic orders")
        resources = self.administer("subscriptions list --project shop")
        orders = Orders()
        archive, before, after = self.back_up(orders)

        self.administer("subscriptions seek shop/billing --time $(date -u +%FT%T.%NZ)")
        self.assertEqual(self.drain("shop/billing"), [])

        commands = manual(RECOVERY, "A purged or deleted subscription")[0]
        self.follow(CONNECT, commands.replace("\n", " --s3-file s3.yaml --identity-file backup.key\n"), ARCHIVE=archive)

        counts = self.audit_restore(orders, before, after, self.drain("shop/billing"))
        self.assertCountEqual(self.drain("shop/shipping"), orders.published.items())
        self.assertEqual(self.administer("subscriptions list --project shop"), resources)
        report(f"purged subscription: {counts}; its sibling received each of {len(orders.published)} once")

    def recover_site(self) -> None:
        orders = Orders()
        archive, before, after = self.back_up(orders)
        with self.port_forward():
            resources = self.administer("subscriptions list --project shop")

        self.replace_site()
        self.follow(manual(GUIDE, "1. Create the database")[0], manual(RECIPES, "Cloud Scheduler")[1])
        self.assertNotIn("WARNING", self.follow(manual(RECOVERY, "A lost site")[0], ARCHIVE=archive))

        with self.port_forward():
            self.assertEqual(self.administer("subscriptions list --project shop"), resources)
            with self.traffic():
                restored = self.drain("shop/billing")
                self.assertLessEqual(set(restored), set(orders.published.items()))
                report(f"lost site: {self.audit_restore(orders, before, after, restored)}, with their IDs")

                self.assertIn("received order 1\n", self.follow(manual(GUIDE, "3. Connect the application")[0]))
                self.run_scheduler_job()
                self.assertIn("s3://lake/", self.follow(manual(OPERATIONS, "Backups in S3")[1]))

    def check_replication_is_required(self) -> None:
        # A cluster manager may do this when it loses its standbys.
        self.database[0].sql("ALTER SYSTEM RESET synchronous_standby_names")
        self.database[0].sql("SELECT pg_reload_conf()")
        readiness = f"https://{self.forward(9090)}/readyz"
        ca = str(self.directory / "ca.crt")
        wait_for(
            "the node to stop without replication", lambda: requests.get(readiness, verify=ca, timeout=60).status_code == 503
        )


class ReleasedGuide(Guide):
    def test_an_installation_from_the_guide_without_init_upgrades_and_renews_its_certificate(self) -> None:
        define_custom_resources()
        text = run("git", "show", f"{RELEASES['0.7.0']}:docs/{GUIDE}", cwd=ROOT).partition("\n## 4. ")[0]
        port = f"--set=postgres.port={self.database[0].port}"
        released = f"{port} --set=image.repository=localhost/released --set=image.tag={LAST_RELEASE}"
        self.follow(
            *re.findall(r"```sh\n(.*?)```", text, re.DOTALL), helm_flags=released, CHART=str(self.released_chart("0.7.0"))
        )

        with Traffic(f"{self.service_ip}:443", self.directory / "admin.json") as traffic:
            self.assertNotIn("WARNING", self.follow('helm upgrade landline "$CHART" -f values.yaml', helm_flags=port))
            self.wait_for_rollout()
            traffic.wait_for_progress()

            self.replace_certificate("".join(manual("operating/manual-setup.md", "Renewing by hand")))
            self.assertIn("Saved", self.run_job("landline-backup"))
