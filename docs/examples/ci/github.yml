# Copy this to .github/workflows/migrations.yml.
on: pull_request
jobs:
  check:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
        with: {fetch-depth: 0}
      - uses: actions/setup-python@v6
        with: {python-version: "3.15"}
      - run: pip install -r requirements.txt
      - run: python manage.py check_migrations --since origin/main --format github
      - run: >
          python manage.py check_migrations --since origin/main --format markdown
          >> $GITHUB_STEP_SUMMARY
        if: always()
      - run: python manage.py rehearse --since origin/main --format github
      - run: python manage.py check
