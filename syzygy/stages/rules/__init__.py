"""The rules that say in which stage each of Django's operations may run.

Begin with ``registry.py``, whose :func:`judge` calls the rule for the class of an
operation. ``verdicts.py`` has what a rule returns. The rules are in ``models.py``,
``fields.py``, ``constraints.py`` and ``data.py``, by the kind of operation.

To add a rule for an operation of your own, register a function::

    @rule(MyOperation)
    def judge_my_operation(operation, context):
        return post("my-operation", "The old release reads the rows that it deletes.")

``checks/review/rules.rst`` explains the code of each unsafe verdict.
"""

import pkgutil
from importlib import import_module

from syzygy.stages.rules.registry import Context, judge, rule
from syzygy.stages.rules.verdicts import Verdict, either, post, pre, unsafe

__all__ = ["Context", "Verdict", "either", "judge", "post", "pre", "rule", "unsafe"]

# Importing a module registers its rules. This file runs before any module of the folder
# can be used, so judge() never misses a rule.
for _module in pkgutil.iter_modules(__path__):
    import_module(f"{__name__}.{_module.name}")
