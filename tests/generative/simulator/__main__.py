import sys

from tests.generative.simulator.cli import main

sys.exit(main())
