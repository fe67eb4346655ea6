"""Run git in the current directory, for tests of ``check_migrations --since``."""

import subprocess


def git(*arguments: str) -> None:
    identity = ("-c", "user.name=x", "-c", "user.email=x@example.com")
    subprocess.run(["git", *identity, *arguments], check=True, capture_output=True)


def commit() -> None:
    """Commit every file."""
    git("add", ".")
    git("commit", "--message", "A release")
