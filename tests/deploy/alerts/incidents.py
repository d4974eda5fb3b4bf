"""What can go wrong with a node, and the alerts that report it.

Each incident is a generator. It prepares its node up to the first `yield`, and is resumed every few seconds once Prometheus has
scraped that node.
"""

import copy
import os
import subprocess
import time
from collections.abc import Callable, Iterator

from installation import Installation
from support import RedisProcess, free_port, wait_until

Incident = Callable[[Installation], Iterator[None]]


def traffic(site: Installation) -> Iterator[None]:
    while True:
        site.publish()
        site.call("POST", "subscriptions/billing:acknowledge", ackIds=site.pull("billing"))
        yield


def with_syncs(fault: str) -> list[str]:
    return ["strace", "-f", "--seccomp-bpf", "-o", os.devnull, "-e", "trace=fdatasync", "-e", f"inject=fdatasync:{fault}"]


def healthy(site: Installation) -> Iterator[None]:
    site.start()
    site.subscribe("billing")
    yield

    assert site.back_up()
    yield from traffic(site)


def dead(site: Installation) -> Iterator[None]:
    site.start()
    yield

    site.node_process.close()


def crashing(site: Installation) -> Iterator[None]:
    site.start()
    yield

    for _ in range(5):
        site.node_process.close()
        site.start()
        yield from [None] * 3


def outage(site: Installation) -> Iterator[None]:
    site.start(with_syncs("error=EIO:when=20+") if site.broker == "embedded" else [])
    site.subscribe("billing")
    yield

    site.broker_process.close()
    yield from traffic(site)


def consumers(site: Installation) -> Iterator[None]:
    site.start()
    site.subscribe("unacked")
    site.subscribe("abandoned")
    site.subscribe("paused", labels={"landline-paused": "true"}, messageRetentionDuration="900s")
    site.subscribe("pushed", pushConfig={"pushEndpoint": f"http://127.0.0.1:{site.port}/missing"})

    dead_letters = site.call("PUT", "topics/dead-letters")["name"]
    site.subscribe("nacked", deadLetterPolicy={"deadLetterTopic": dead_letters, "maxDeliveryAttempts": 5})
    site.call("DELETE", "topics/dead-letters")
    site.publish()

    while True:
        yield
        site.pull("unacked")
        site.call("POST", "subscriptions/nacked:modifyAckDeadline", ackIds=site.pull("nacked"), ackDeadlineSeconds=0)


def orphaned(site: Installation) -> Iterator[None]:
    site.start()
    site.subscribe("billing")
    yield

    site.call("DELETE", "topics/orders")
    site.call("PUT", "topics/restored", labels={"landline-incomplete": "undo"})


def reminders(site: Installation) -> Iterator[None]:
    """Schedules one message each for more ordering keys than the smallest node holds. Redis has no such limit."""
    site.settings["MEMORY_LIMIT_BYTES"] = "128MiB"
    site.start()
    site.subscribe("reminders", enableMessageOrdering=True, labels={"landline-deliver-at": "at"})

    tomorrow_ms = int((time.time() + 86_400) * 1000)
    for batch in range(250):
        messages = [{"attributes": {"at": str(tomorrow_ms)}, "orderingKey": f"{batch}-{number}"} for number in range(1000)]
        published = site.call("POST", "topics/orders:publish", messages=messages)
        assert "error" not in published, published
        site.pull("reminders")

    while True:
        yield
        site.pull("reminders")


def full(site: Installation) -> Iterator[None]:
    wrapper = []
    if site.broker == "redis":
        site.redis.ask("CONFIG", "SET", "maxmemory", "40mb")
    elif site.broker == "postgres":
        site.settings["BROKER_URL"] += "?max_size=32MB"
    else:
        script = 'mount -t tmpfs -o size=200m tmpfs "$0" && exec "$@"'
        wrapper = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, str(site.data)]

    site.start(wrapper)
    site.subscribe("billing")
    data = os.urandom(500_000)
    assert any("error" in site.publish(data) for _ in range(1000))
    yield

    assert not site.back_up(["prlimit", "--fsize=1000", "--core=0"])
    while True:
        site.publish(data)
        yield


def neglected(site: Installation) -> Iterator[None]:
    certificate = site.settings["TLS_CERT_FILE"] = str(site.directory / "tls.crt")
    key = site.settings["TLS_KEY_FILE"] = str(site.directory / "tls.key")
    request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "3", "-subj", "/CN=localhost"]
    subprocess.run([*request, "-out", certificate, "-keyout", key], capture_output=True, check=True)

    # A node closes silent connections, so it inherits its descriptors instead.
    site.settings["WORKERS"] = "1"
    site.start(["bash", "-c", 'ulimit -n 500 && for _ in {1..400}; do exec {fd}</dev/null; done && exec "$@"', "bash"])

    while True:
        yield
        distrustful = ["openssl", "s_client", "-verify_return_error", "-connect", f"127.0.0.1:{site.port}"]
        subprocess.run(distrustful, input=b"", capture_output=True, check=False)


def replaced_sentinel(site: Installation) -> Iterator[None]:
    configuration = f"sentinel monitor main 127.0.0.1 {site.redis.port} 2\n"
    sentinels = [RedisProcess(site.directory, [], configuration) for _ in range(4)]
    for sentinel in sentinels:
        site.broker_process.callback(sentinel.kill)
    wait_until(lambda: all("sentinels=4" in sentinel.ask("INFO") for sentinel in sentinels), "the Sentinels")
    sentinels.pop().kill()

    addresses = ",".join(f"127.0.0.1:{sentinel.port}" for sentinel in sentinels)
    site.settings["BROKER_URL"] = f"redis+sentinel://{addresses}/main"
    site.start()
    yield


def unaudited(site: Installation) -> Iterator[None]:
    site.settings["AUDIT_TOPIC"] = f"projects/{site.name}/topics/audit"
    site.start()
    yield

    # No audit record matches this schema.
    definition = '{"type": "record", "name": "Order", "fields": [{"name": "total", "type": "long"}]}'
    schema = site.call("POST", "schemas?schemaId=order", type="AVRO", definition=definition)
    assert "error" not in schema, schema

    topic = {"schemaSettings": {"schema": schema["name"], "encoding": "JSON"}}
    updated = site.call("PATCH", "topics/audit", topic=topic, updateMask="schemaSettings")
    assert "error" not in updated, updated


def over_quota(site: Installation) -> Iterator[None]:
    site.settings["LIMIT_BACKLOG_BYTES"] = "1000"
    site.start()
    site.subscribe("billing")

    while True:
        yield
        site.publish(bytes(1000))


def old_key(site: Installation) -> Iterator[None]:
    site.settings["AUTH"] = "off"
    site.settings["AUTH_KEYS_FILE"] = str(site.directory / "keys.json")
    create = site.command("keys", "create", f"--out={site.directory}/key.json", "--expires-in=3d")
    subprocess.run(create, capture_output=True, check=True)
    site.start()
    yield


def invalid_policy(site: Installation) -> Iterator[None]:
    policy = site.directory / "policy.yaml"
    policy.write_text("projects: {}", encoding="utf-8")
    site.settings["AUTH_POLICY_FILE"] = str(policy)
    site.start()
    yield

    policy.write_text("projects: {shop: [{role: roles/pubsub.veiwer, members: []}]}", encoding="utf-8")


def lost_encryption_key(site: Installation) -> Iterator[None]:
    keys = site.directory / "encryption-keys.yaml"
    site.settings["ENCRYPTION_KEYS_FILE"] = str(keys)
    name = f"projects/{site.name}/locations/global/keyRings/landline/cryptoKeys/default"
    subprocess.run(site.command("encryption-keys", "create", name, "--default"), capture_output=True, check=True)
    site.start()
    site.subscribe("billing")
    site.publish()
    site.call("POST", "subscriptions/billing:acknowledge", ackIds=site.pull("billing"))
    yield

    site.node_process.close()
    keys.write_text("{keys: {}, format: 1}", encoding="utf-8")
    site.start()
    yield from traffic(site)


def missed_rotation(site: Installation) -> Iterator[None]:
    keys, stale = site.directory / "encryption-keys.yaml", site.directory / "stale-keys.yaml"
    site.settings["ENCRYPTION_KEYS_FILE"] = str(keys)
    name = f"projects/{site.name}/locations/global/keyRings/landline/cryptoKeys/default"
    subprocess.run(site.command("encryption-keys", "create", name, "--default"), capture_output=True, check=True)
    stale.write_bytes(keys.read_bytes())
    site.start()

    other = copy.copy(site)
    other.port, other.admin = free_port(), f"127.0.0.1:{free_port()}"
    other.settings = site.settings | {"ENCRYPTION_KEYS_FILE": str(stale), "PORT": str(other.port), "ADMIN_ADDRESS": other.admin}
    other.start()
    yield

    subprocess.run(site.command("encryption-keys", "rotate", name), capture_output=True, check=True)


def unsynced(site: Installation) -> Iterator[None]:
    if site.broker == "redis":
        site.redis.ask("CONFIG", "SET", "appendfsync", "no")
    site.settings["DURABILITY"] = "none"
    site.start()
    yield


def bad_disk(site: Installation) -> Iterator[None]:
    site.start()
    site.subscribe("billing")
    site.publish(b"to be overwritten")
    site.publish()
    site.node_process.close()

    with (site.data / "0000000001.log").open("r+b") as segment:
        segment.seek(segment.read().index(b"to be overwritten"))
        segment.write(b"garbage")

    site.start(with_syncs("delay_exit=700000"))
    yield from traffic(site)


ON_EVERY_BROKER: dict[Incident, set[str]] = {
    healthy: set(),
    dead: {"Down", "NoNodes"},
    crashing: {"Restarting"},
    outage: {"NotReady", "Errors"},
    consumers: {"BacklogOld", "PausedBacklogExpires", "LeasesExpire", "DeadLettersStuck", "PushFails"},
    orphaned: {"TopicDeleted", "TopicIncomplete"},
    unaudited: {"AuditRecordsUnpublished"},
    over_quota: {"QuotaNearLimit", "QuotaExceeded"},
    old_key: {"KeyExpiresSoon"},
    invalid_policy: {"FileNotReloaded"},
    lost_encryption_key: {"EncryptionKeyMissing"},
    unsynced: {"DurabilityAtRisk"},
    full: {"ShortOfSpace", "LargestBacklog", "BackupFailed"},
    neglected: {"CertificateExpiresSoon", "FilesRunOut", "HandshakesFail"},
}
INCIDENTS: dict[str, dict[Incident, set[str]]] = {
    "embedded": {**ON_EVERY_BROKER, bad_disk: {"CorruptData", "SlowSyncs"}, reminders: {"WaitingKeysLimit"}},
    "redis": {**ON_EVERY_BROKER, replaced_sentinel: {"StaleSentinels"}, missed_rotation: {"EncryptionKeysDiffer"}},
    "postgres": {**ON_EVERY_BROKER, reminders: {"WaitingKeysLimit"}},
}

# The words by which `landline diagnose` names the cause of each alert, and its exit code. A warning has no code here if its
# incident also causes an error.
DIAGNOSES: dict[str, tuple[str, int | None]] = {
    "Down": ("Connection refused", 1),
    "NoNodes": ("Connection refused", 1),
    "NotReady": ("ERROR broker_unavailable", 2),
    "Errors": ("ERROR requests_failing", 2),
    "BacklogOld": ("ERROR no_consumer", 2),
    "PausedBacklogExpires": ("ERROR backlog_near_retention", 2),
    "LeasesExpire": ("WARNING ack_deadlines_expiring", 2),
    "DeadLettersStuck": ("ERROR dead_letter_topic_missing", 2),
    "PushFails": ("ERROR push_rejected", 2),
    "TopicDeleted": ("ERROR topic_deleted", 2),
    "TopicIncomplete": ("ERROR topic_incomplete", 2),
    "WaitingKeysLimit": ("ERROR waiting_keys_limit", 2),
    "AuditRecordsUnpublished": ("ERROR audit_records_unpublished", 2),
    "QuotaNearLimit": ("of its backlog_bytes quota", None),
    "QuotaExceeded": ("ERROR quota", 2),
    "KeyExpiresSoon": ("WARNING key_expiring", 0),
    "FileNotReloaded": ("ERROR file_not_reloaded", 2),
    "EncryptionKeyMissing": ("ERROR encryption_key_missing", 2),
    "EncryptionKeysDiffer": ("encryption_keys_differ", None),
    "DurabilityAtRisk": ("WARNING durability_at_risk", 0),
    "ShortOfSpace": ("ERROR broker_full", 2),
    "LargestBacklog": ("The largest backlog is in", 2),
    "BackupFailed": ("ERROR backup_failed", 2),
    "CertificateExpiresSoon": ("WARNING certificate_expiring", None),
    "FilesRunOut": ("WARNING files_running_out", None),
    "HandshakesFail": ("ERROR handshakes_failing", 2),
    "CorruptData": ("ERROR corrupt_data", 2),
    "SlowSyncs": ("ERROR slow_syncs", 2),
    "StaleSentinels": ("WARNING stale_sentinels", 0),
}
# A node keeps no record of its earlier processes.
UNKNOWN_TO_A_NODE = {"Restarting"}
