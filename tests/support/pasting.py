"""Apply the settings that a message suggests."""

from __future__ import annotations

import re
from textwrap import dedent
from typing import Any


def paste(name: str, message: str, settings: Any) -> None:
    """Run a message's code for this setting, as if pasted at the end of settings.py."""
    [lines] = re.findall(rf"\n((?: +from .*\n)? +{name} \|?= [^}}]*}})", message)
    namespace = {name: getattr(settings, name)} if hasattr(settings, name) else {}
    exec(dedent(lines), namespace)
    setattr(settings, name, namespace[name])
