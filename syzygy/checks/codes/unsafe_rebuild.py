"""A ``RunSQL`` would rebuild a table in place, which can lose rows on this MySQL.

MySQL 8.0.27 to 8.0.40, 8.1 to 8.4.3, 9.0, and 9.1 can silently lose a row in such a
rebuild. ``migrate`` makes the change instantly or copies the table instead. It would
have to overrule this SQL to do that, so ``migrate --pre-deploy`` lets you decide first.

Upgrade the server. Otherwise, use an ``ALTER TABLE`` without ``ALGORITHM`` or ``LOCK``.

Bad::

    sql = "ALTER TABLE shop_product ADD rating int, ALGORITHM=INPLACE, LOCK=NONE"
    operations = [migrations.RunSQL(sql, migrations.RunSQL.noop)]

Good::

    sql = "ALTER TABLE shop_product ADD rating int"
    operations = [migrations.RunSQL(sql, migrations.RunSQL.noop)]

In place of ``OPTIMIZE TABLE``, use ``ALTER TABLE ... FORCE``.

If your vendor has fixed MySQL bug 115608 in your version, add
``# syzygy: ignore[unsafe-rebuild]`` to the migration, and the SQL will run as written.
"""

from collections.abc import Iterator

from syzygy.checks.base.check import Tag, deployment_check
from syzygy.checks.base.findings import Finding
from syzygy.checks.base.ignore_comments import add_locations
from syzygy.checks.base.inputs import CheckedDeployment
from syzygy.database.backends import get_backend
from syzygy.diagnostics.codes import UNSAFE_REBUILD
from syzygy.utils.output import format_names

# The headline is in diagnostics/codes.py, along with the code, which "migrate" reads.

_FIX = (
    "Upgrade the server to MySQL 8.0.41, 8.4.4, 9.2, or later. Otherwise, use a plain "
    "ALTER TABLE without ALGORITHM or LOCK, which may copy the table and block writes "
    "to it.",
    f'If your vendor has fixed the bug, add "# syzygy: ignore[{UNSAFE_REBUILD}]" above '
    "the operation.",
)


# "check_migrations" doesn't run this by itself, because it may not have a server, or
# not the one that production uses.
@deployment_check(Tag.STOPS_DEPLOY)
def report_unsafe_rebuilds(deployment: CheckedDeployment) -> Iterator[Finding]:
    """Yield an error for each ``RunSQL`` that could lose rows if it ran as written."""
    analyzer = get_backend(deployment.connection).analyzer
    for judged in deployment.checked:
        for position, item in enumerate(judged.operations):
            tables = {
                table
                for nested in item.info.running_operations
                for table in analyzer.find_unsafe_rebuilds(nested.sql)
            }
            if tables:
                names = format_names(sorted(tables))
                reason = f"It would rebuild {names} in place (MySQL bug 115608)."
                finding = Finding(reason, _FIX, is_error=True, code=UNSAFE_REBUILD)
                yield from add_locations([finding], judged.migration, position)
