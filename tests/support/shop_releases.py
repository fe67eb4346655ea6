"""An old and a new release of the example shop."""

from dataclasses import dataclass

from tests.support.example_shop import Shop, follow_story, succeed


def evaluate(release: Shop, expression: str) -> str:
    """Return the value of an expression that uses the models of a release."""
    output = succeed(release, f'shell --command "print({expression})"')
    return output.splitlines()[-1]


@dataclass
class Releases:
    """Two checkouts of the example shop that share a database."""

    old: Shop
    new: Shop

    def follow_and_pre_deploy(self, recipe: str) -> None:
        """Follow a recipe in the new release and run ``migrate --pre-deploy``."""
        follow_story(self.new, recipe)
        succeed(self.new, "check")
        assert "no errors" in succeed(self.new, "check_migrations")
        succeed(self.new, "migrate --pre-deploy")
