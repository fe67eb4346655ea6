import sys

from tests.enumeration.cli import main

sys.exit(main())
