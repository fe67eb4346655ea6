name: Tests
on:
  push: {branches: [main]}
  pull_request:
  schedule: [{cron: "0 5 * * 1"}]
permissions: {contents: read}

jobs:
  all:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    container: debian:12
    steps:
      - run: apt-get update -q && apt-get install -qy --no-install-recommends ca-certificates git python3-venv
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with: {init-shell: none}
      - run: .ci/run

  # The next version of Django. A failure is news, and blocks nobody.
  next-django:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    continue-on-error: true
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: "3.14"}
      - run: pip install -e ".[test]" https://github.com/django/django/archive/main.tar.gz
      - run: sudo apt-get update -q && sudo apt-get install -qy memcached redis-server
      - run: pytest -n auto
