"""Rules that decide which stage each of Django's migration operations can run in.

Start with ``registry.py``, where :func:`judge` calls the rule registered for an
operation's class. Rules return the verdicts defined in ``verdicts.py``, and are grouped
by type of operation in ``models.py``, ``fields.py``, ``constraints.py`` and
``data.py``. The rules for Syzygy's own operations are registered in
``syzygy/operations.py``.

To add a rule for a custom operation, register a function::

    @rule(MyOperation)
    def judge_my_operation(operation, context):
        return post("my-operation", "The old release reads the rows that it deletes.")

The codes of the unsafe verdicts are documented in ``stages/rules/codes.rst``.
"""

import pkgutil
from importlib import import_module

from syzygy.stages.rules.registry import Context, judge, rule
from syzygy.stages.rules.verdicts import Verdict, either, post, pre, unsafe

__all__ = ["Context", "Verdict", "either", "judge", "post", "pre", "rule", "unsafe"]

# Import every submodule to register its rules. Python runs this file before any of them
# can be used, so judge() always sees the full set.
for _module in pkgutil.iter_modules(__path__):
    import_module(f"{__name__}.{_module.name}")
