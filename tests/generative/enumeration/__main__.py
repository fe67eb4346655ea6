import sys

from tests.generative.enumeration.cli import main

sys.exit(main())
