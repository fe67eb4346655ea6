import sys

from tests.generative.histories.cli import main

sys.exit(main())
