import sys

from tests.generative.projects.cli import main

sys.exit(main())
