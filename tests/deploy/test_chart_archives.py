"""The values for encrypted archives in S3."""

import json
import re
import unittest

import helm
import yaml
from support import ROOT
from test_chart import one, render

SECTION = (ROOT / "docs/operating/kubernetes.md").read_text(encoding="utf-8").split("\n### Backups in S3\n")[1]
BACKUP = yaml.safe_load(re.findall(r"```yaml\n(.*?)```", SECTION, re.DOTALL)[0].replace("PUBLIC_KEY", "age1abc"))["backup"]
ARCHIVE = f"{BACKUP['s3']['url']}-original/landline-20300101T030000Z.backup.age"
VALUES = {
    "mode": "postgres",
    "postgres": {"urlSecret": "database"},
    "console": {"passwordSecret": "console"},
    "backup": BACKUP,
    "restore": {"archive": ARCHIVE, "identitySecret": "private-key", "paused": True},
}


class Archives(unittest.TestCase):
    def test_both_jobs_have_their_files_and_need_no_claim(self) -> None:
        objects = render(VALUES)
        backup = one(objects, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]
        restore = one(objects, "Job")["spec"]["template"]
        self.assertNotIn("persistentvolumeclaim", json.dumps(objects).lower())
        self.assertNotIn("private-key", json.dumps(backup))

        for pod, expected in [
            (backup, {f"--out-dir={BACKUP['s3']['url']}", "--recipient=age1abc"}),
            (restore, {ARCHIVE, "--paused", "--identity-file=/etc/landline-identity/identity"}),
        ]:
            [container] = pod["spec"]["containers"]
            self.assertLess(expected | {"--s3-file=/etc/landline-s3/s3.json"}, set(container["args"]))

            settings = pod["metadata"]["annotations"]["landline/s3"]
            self.assertEqual(set(json.loads(settings)), set(BACKUP["s3"]) - {"url"})

            mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
            self.assertEqual(set(mounts), {volume["name"] for volume in pod["spec"]["volumes"]})
            self.assertEqual(set(mounts.values()), set(re.findall(r"(/etc/[\w/-]+)/", f"{settings} {container['args']}")))

    def test_the_backup_has_the_extra_volumes_except_claims(self) -> None:
        token = {"name": "token", "projected": {"sources": [{"serviceAccountToken": {"audience": "sts", "path": "token"}}]}}
        claim = {"name": "files", "persistentVolumeClaim": {"claimName": "files"}}
        mounts = [{"name": name, "mountPath": f"/var/{name}"} for name in ("token", "files")]
        objects = render(VALUES | {"extraVolumes": [token, claim], "extraVolumeMounts": mounts})
        pod = one(objects, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]["spec"]

        self.assertIn(token, pod["volumes"])
        self.assertIn(mounts[0], pod["containers"][0]["volumeMounts"])
        self.assertNotIn('"files"', json.dumps(pod))

    def test_mistakes_are_rejected_with_their_cause(self) -> None:
        for values, cause in [
            ({"backup": BACKUP | {"secrets": []}}, "to backup.secrets"),
            ({"backup": BACKUP | {"recipients": ["AGE-SECRET-KEY-1"]}}, "recipients"),
            ({"backup": BACKUP | {"s3": BACKUP["s3"] | {"secret_access_key": "x"}}}, "secret_access_key"),
            ({"restore": VALUES["restore"] | {"archive": ARCHIVE.replace("-original", "")}}, "deletes the original"),
            ({"backup": {}}, "need backup.s3.url"),
            ({"restore": {"archive": ARCHIVE}}, "restore.identitySecret"),
        ]:
            with self.subTest(cause), self.assertRaisesRegex(helm.HelmError, cause):
                render(VALUES | values)
