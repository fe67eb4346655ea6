import sys

from tests.simulator.cli import main

sys.exit(main())
