import sys

from tests.histories.cli import main

sys.exit(main())
