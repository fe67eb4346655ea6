import sys

from tests.generative.load.cli import main

sys.exit(main())
