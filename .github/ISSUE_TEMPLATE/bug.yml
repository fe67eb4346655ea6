name: Bug report
description: A command failed, or a release broke during a deployment.
labels: [bug]
body:
  - type: textarea
    attributes:
      label: What happened, and what did you expect?
      description: The commands that you ran, and all that they printed.
    validations: {required: true}
  - type: textarea
    attributes:
      label: The plan
      description: >-
        The output of `python manage.py migrate --pre-deploy --plan`, with the code of the new release. If the
        migrations are applied already, show the migration files.
      render: text
    validations: {required: true}
  - type: input
    attributes:
      label: Versions
      placeholder: Syzygy 3.1.0, Django 6.1, Python 3.15, PostgreSQL 17
    validations: {required: true}
