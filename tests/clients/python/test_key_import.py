"""`landline keys import`, with keys and certificates that another library wrote."""

import json
import subprocess
import time
from datetime import datetime
from pathlib import Path

import jwt
import pytest
import requests
from conftest import Server
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from jwt.algorithms import RSAAlgorithm
from support import BINARY

EMAIL = "app@shop.iam.gserviceaccount.com"
KEY = rsa.generate_private_key(65537, 2048)
OTHER = rsa.generate_private_key(65537, 2048)


def certificate(key, last_year: int = 9999) -> str:
    name = x509.Name.from_rfc4514_string("CN=app")
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), 1, datetime(2020, 1, 1), datetime(last_year, 12, 31, 23, 59, 59)
    )
    return builder.sign(key, SHA256()).public_bytes(Encoding.PEM).decode()


def key_set(**keys) -> str:
    return json.dumps({"keys": [RSAAlgorithm.to_jwk(key, as_dict=True) | {"kid": name} for name, key in keys.items()]})


def import_keys(directory: Path, content: bytes, *options: str, email: str = EMAIL) -> subprocess.CompletedProcess:
    (directory / "input").write_bytes(content)
    command = [BINARY, "keys", "import", "input", f"--email={email}", "--set=AUTH_KEYS_FILE=keys.json", *options]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)


def test_every_form_gives_the_same_key_and_a_node_accepts_only_its_tokens(tmp_path):
    forms = [
        key_set(other=OTHER.public_key(), k1=KEY.public_key()).encode(),
        json.dumps({"expired": certificate(OTHER, 2020), "k1": certificate(KEY)}).encode("utf-16"),
        RSAAlgorithm.to_jwk(KEY.public_key()).encode(),
        f"subject=CN = app\n{certificate(KEY)}{certificate(OTHER)}".replace("\n", "\r\n  ").encode("utf-8-sig"),
        KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo),
    ]
    for form in forms:
        result = import_keys(tmp_path, form, "--id=k1")
        assert result.stdout == f"imported key k1 of serviceAccount:{EMAIL} into keys.json\n", result.stderr
    assert len(json.loads((tmp_path / "keys.json").read_text())["keys"]) == 1

    settings = {"AUTH": "enforce", "AUTH_KEYS_FILE": str(tmp_path / "keys.json"), "AUTH_ADMINS": f"serviceAccount:{EMAIL}"}
    with Server(tmp_path, settings) as node:
        for key, service, status in [(KEY, "pubsub", 200), (OTHER, "pubsub", 401), (KEY, "storage", 401)]:
            claims = {"iss": EMAIL, "aud": f"https://{service}.googleapis.com/", "exp": time.time() + 600}
            headers = {"authorization": "Bearer " + jwt.encode(claims, key, "RS256", {"kid": "k1"})}
            assert (
                requests.get(f"http://{node.address}/v1/projects/shop/topics", headers=headers, timeout=60).status_code == status
            )


def test_an_expired_certificate_in_a_set_is_skipped(tmp_path):
    result = import_keys(tmp_path, json.dumps({"old": certificate(OTHER, 2020), "new": certificate(KEY, 2200)}).encode())

    assert result.stdout == f"imported key new of serviceAccount:{EMAIL} into keys.json\n", result.stderr
    assert "skipped key old: the certificate expired at 2020-12-31" in result.stderr
    assert "key new: the certificate expires at 2200-12-31" in result.stderr


REJECTED = {
    "set --id": certificate(KEY),
    "expired at 2020-12-31": json.dumps({"k2": certificate(KEY, 2020)}),
    "key curve: not an RSA key": json.dumps({"curve": certificate(ec.generate_private_key(ec.SECP256R1()))}),
    "key short: not an RSA key": key_set(short=rsa.generate_private_key(65537, 1024).public_key()),
    "key k2: the file contains a private key": key_set(k2=KEY),
    "contains a private key": KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode(),
    "k1 is already in use": key_set(new=KEY.public_key(), k1=OTHER.public_key()),
    "has no keys": key_set(),
    "expected a PEM certificate": '{"error": {"code": 404}}',
}


@pytest.mark.parametrize("cause", REJECTED)
def test_a_rejected_file_names_the_cause_and_changes_nothing(tmp_path, cause):
    import_keys(tmp_path, certificate(KEY).encode(), "--id=k1").check_returncode()
    before = (tmp_path / "keys.json").read_text()

    result = import_keys(tmp_path, REJECTED[cause].encode())
    assert result.returncode == 1
    assert cause in result.stderr
    assert (tmp_path / "keys.json").read_text() == before


def test_a_key_cannot_move_to_another_account(tmp_path):
    content = key_set(k1=KEY.public_key()).encode()
    import_keys(tmp_path, content).check_returncode()
    assert "already in use" in import_keys(tmp_path, content, email="admin@shop.example").stderr
