"""Runs Terraform's Google provider as configured in docs/using/clients.md. TERRAFORM_PREFIX names their conda environment."""

import json
import os
import re
import shutil
import subprocess
import urllib.request
from pathlib import Path

import tool

HERE = Path(__file__).resolve().parent
PREFIX = os.environ["TERRAFORM_PREFIX"]
[EXAMPLE] = re.findall(r"```hcl\n(.*?)```", (HERE.parents[2] / "docs/using/clients.md").read_text(), re.DOTALL)


def terraform(*arguments: str, status: int = 0) -> str:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("GOOGLE_", "TF_"))}
    environment |= {"CHECKPOINT_DISABLE": "1", "TF_CLI_CONFIG_FILE": os.devnull, "TF_INPUT": "0", "TF_CLI_ARGS": "-no-color"}
    result = subprocess.run([f"{PREFIX}/bin/terraform", *arguments], env=environment, capture_output=True, text=True)
    assert result.returncode == status, result.stdout + result.stderr
    return result.stdout + result.stderr


def get(path: str) -> dict:
    with urllib.request.urlopen(f"http://{os.environ['PUBSUB_EMULATOR_HOST']}/v1/projects/demo/{path}", timeout=60) as response:
        return json.load(response)


def provision() -> None:
    Path("example.tf").write_text(EXAMPLE.replace("localhost:8085", os.environ["PUBSUB_EMULATOR_HOST"]))
    # The provider plans to add this label to the state of every imported resource.
    Path("override.tf").write_text('provider "google" { add_terraform_attribution_label = false }')
    shutil.copy(HERE / "main.tf", ".")
    terraform("init", f"-plugin-dir={PREFIX}/plugins")
    terraform("apply", "-auto-approve")
    assert get("topics/checked:getIamPolicy")["bindings"][0]["members"] == ["serviceAccount:orders@shop.example"]
    terraform("state", "rm", "google_pubsub_subscription.pull")
    terraform("import", "google_pubsub_subscription.pull", "demo/pull")
    terraform("plan", "-detailed-exitcode")

    output = terraform("apply", "-auto-approve", "-var=updated=true")
    assert "0 added, 4 changed, 0 destroyed" in output, output
    assert get("subscriptions/pull")["ackDeadlineSeconds"] == 60
    assert len(get("schemas/order:listRevisions")["schemas"]) == 2
    terraform("plan", "-detailed-exitcode", "-var=updated=true")

    terraform("destroy", "-auto-approve")
    assert get("topics") == get("subscriptions") == get("schemas") == {}


def key() -> None:
    def use(account: str) -> None:
        text = EXAMPLE.replace("http://localhost:8085", f"https://{os.environ['LANDLINE_ADDRESS']}")
        credentials = f'credentials = file("{os.environ["LANDLINE_KEYS"]}/{account}.json")'
        Path("example.tf").write_text(re.sub("access_token.*", credentials, text))

    use("reader")
    terraform("init", f"-plugin-dir={PREFIX}/plugins")
    assert "pubsub.topics.create" in terraform("apply", "-auto-approve", status=1)
    use("admin")
    assert "2 added" in terraform("apply", "-auto-approve")


if __name__ == "__main__":
    tool.main(provision, key)
