"""Argo CD's application controller and repository server as local processes, and a Git server on loopback."""

import contextlib
import json
import os
import shutil
import subprocess
from pathlib import Path

from custom_resources import wait_for_definitions
from release import run, wait_for
from support import ROOT, RedisProcess, accepts, free_port

# What ../run-with builds and installs.
BUILT = ROOT / "target/tools/argocd"
NAMESPACE = "argocd"


def kubectl(*arguments: str, stdin: str = "") -> str:
    return run("kubectl", f"--namespace={NAMESPACE}", *arguments, stdin=stdin)


def start(stack: contextlib.ExitStack, log: Path, *command: str | Path, **variables: str) -> None:
    file = stack.enter_context(log.open("a"))
    process = stack.enter_context(subprocess.Popen(command, stdout=file, stderr=file, env=os.environ | variables))
    stack.callback(process.terminate)


def serve_repositories(stack: contextlib.ExitStack, directory: Path) -> str:
    """Returns the URL below which the directory's repositories are."""
    port = free_port()
    options = ["--export-all", "--listen=127.0.0.1", f"--port={port}", f"--base-path={directory}"]
    start(stack, directory / "git.log", "git", "daemon", *options)
    wait_for("the Git server", lambda: accepts(port))
    return f"git://127.0.0.1:{port}"


def install() -> None:
    """Creates the makers' definitions and default settings, and the project that Argo CD's API server would add."""
    manifests = BUILT / "source/manifests"
    run("kubectl", "apply", "--server-side", f"--kustomize={manifests}/crds")
    wait_for_definitions()

    run("kubectl", "create", "namespace", NAMESPACE)
    kubectl("create", f"--kustomize={manifests}/base/config")
    kubectl("patch", "secret/argocd-secret", "--patch", json.dumps({"stringData": {"server.secretkey": os.urandom(16).hex()}}))

    spec = {"sourceRepos": ["*"], "destinations": [{"server": "*", "namespace": "*"}]}
    project = {"apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "default"}, "spec": spec}
    kubectl("create", "--filename=-", stdin=json.dumps(project))


def start_argo_cd(stack: contextlib.ExitStack, directory: Path) -> None:
    """Runs Argo CD, as the cluster's administrator, until the stack is closed."""
    install()
    stack.callback(run, "kubectl", "delete", "namespace", NAMESPACE)

    redis = RedisProcess(directory, ["--appendonly", "no"])
    stack.callback(redis.kill)

    kubeconfig = directory / "kubeconfig"
    kubeconfig.write_text(run("kubectl", "config", "view", "--flatten", "--minify"))
    run("kubectl", f"--kubeconfig={kubeconfig}", "config", "set-context", "--current", f"--namespace={NAMESPACE}")

    temporary = directory / "argocd-tmp"
    temporary.mkdir()
    stack.callback(shutil.rmtree, temporary, ignore_errors=True)
    variables = {
        "PATH": f"{BUILT}/bin:{os.environ['PATH']}",
        "KUBECONFIG": str(kubeconfig),
        "TMPDIR": str(temporary),
        "ARGOCD_ASK_PASS_SOCK": str(temporary / "ask-pass"),
        "ARGOCD_FAKE_IN_CLUSTER": "true",
        "ARGOCD_GPG_ENABLED": "false",
    }

    port = free_port()
    for program, options in {
        "argocd-repo-server": ["--address=127.0.0.1", f"--port={port}", "--metrics-address=127.0.0.1", "--disable-tls"],
        "argocd-application-controller": [f"--repo-server=127.0.0.1:{port}", "--repo-server-plaintext"],
    }.items():
        options += [f"--redis=127.0.0.1:{redis.port}", f"--metrics-port={free_port()}", "--loglevel=warn"]
        start(stack, directory / "argocd.log", BUILT / "argocd", program, *options, **variables)
        wait_for("the repository server", lambda: accepts(port))
