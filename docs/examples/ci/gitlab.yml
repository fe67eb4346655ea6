# Copy this to .gitlab-ci.yml.
check:
  image: python:3.15
  rules:
    - if: $CI_PIPELINE_SOURCE == "merge_request_event"
  variables:
    GIT_DEPTH: 0
  script:
    # Migrate an empty database with the main branch's packages, so that the plan covers their upgrades.
    - git checkout -q origin/main...HEAD
    - pip install -r requirements.txt
    - python manage.py migrate
    - git checkout -q -
    - pip install -r requirements.txt
    - python manage.py check_migrations --since origin/main --format gitlab > migrations.json
    - python manage.py migrate --pre-deploy --plan
    - python manage.py check
  artifacts:
    when: always
    reports:
      codequality: migrations.json
