"""Stand in for the platforms' programs in the scripts of ``docs/pipelines.rst``.

Run this file from the new release's checkout, with the command line to imitate as its
arguments. An image or a slug is a checkout next to that one, and the file ``../live``
names the one that's serving requests.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import yaml

LIVE = Path("../live")
# This file exists once Docker has pulled the new image.
PULLED = Path("../pulled")
ADD_CUSTOMER = "from shop.models import Customer; Customer.objects.create(name='Ann')"
VERSIONS = {"old": 7, "new": 8}


def run(checkout: str, command: list[str]) -> None:
    if code := subprocess.call(command, cwd=Path("..", checkout)):
        sys.exit(code)


def imitate_compose(arguments: list[str]) -> None:
    """Imitate ``docker compose``. It fails in the subcommand that FAILING names."""
    if arguments[0] == os.environ.get("FAILING"):
        sys.exit(1)
    image = "new" if PULLED.exists() else "old"
    match arguments:
        case ["pull", "web", "worker"]:
            PULLED.touch()
        case ["run", "--rm", "--no-deps", "--entrypoint", program, "web", *command]:
            run(image, [program, *command])
        case ["up", "-d", "--wait", "web", "worker"]:
            # The old container's last request, and the new container's first.
            for checkout in (LIVE.read_text(), image):
                run(checkout, ["python", "manage.py", "shell", "-c", ADD_CUSTOMER])
            LIVE.write_text(image)
        case _:
            sys.exit(f"Unexpected command: {arguments}")


def imitate(arguments: list[str]) -> None:
    live = LIVE.read_text()
    match arguments:
        case ["kubectl", "exec", _, "--", *command] | [
            "heroku",
            "run",
            _,
            "--",
            *command,
        ]:
            run(live, command)
        case ["kubectl", "get", "deployment/shop", "-o", _]:
            sys.stdout.write(live)
        case ["kubectl", "replace", "--force", "-f", "-"]:
            [container] = yaml.safe_load(sys.stdin)["spec"]["template"]["spec"][
                "containers"
            ]
            run("new", container["command"])
        case ["kubectl", "set", "image", "deployment/shop", assignment]:
            image = assignment.removeprefix("*=")
            pod = yaml.safe_load(Path("deployment.yaml").read_text())["spec"][
                "template"
            ]
            [check] = pod["spec"]["initContainers"]
            run(image, check["command"])
            LIVE.write_text(image)
        case ["kubectl", "wait" | "rollout", *_] | ["sleep", _]:
            pass
        case ["heroku", "releases", "--json"]:
            rows = [{"version": VERSIONS[n], "current": n == live} for n in VERSIONS]
            json.dump(rows, sys.stdout)
        case ["heroku", "config:get", "DATABASE_URL"]:
            sys.stdout.write("sqlite://")
        case ["heroku", "rollback", "v7"]:
            if "RELEASE_PHASE_FAILS" not in os.environ:
                run("old", ["python", "manage.py", "migrate", "--pre-deploy"])
                LIVE.write_text("old")
        case _:
            sys.exit(f"Unexpected command: {arguments}")


if __name__ == "__main__":
    if sys.argv[1:3] == ["docker", "compose"]:
        imitate_compose(sys.argv[3:])
    else:
        imitate(sys.argv[1:])
